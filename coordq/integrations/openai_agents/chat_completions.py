"""Finds out why an answer of Chat Completions has ended, which the SDK does not pass on."""

from __future__ import annotations

import copy
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import agents

from coordq.integrations.agent_core.finish_reasons import check_ending
from coordq.integrations.openai_agents.private_names import FETCH_METHODS


class ChatEnding:
    """Collects the finish reasons of one model call."""

    def __init__(self) -> None:
        self.is_watched = False
        self.reasons: list[str] = []

    def watch(self, model: Any) -> Any:
        """Returns a copy of the model that reports to this object, or else the model itself."""
        name = next((name for name in FETCH_METHODS if hasattr(model, name)), None)
        if name is None or isinstance(model, agents.OpenAIResponsesModel):
            return model
        watched = copy.copy(model)
        setattr(watched, name, partial(self._fetch, getattr(model, name)))
        return watched

    async def _fetch(self, fetch: Any, *args: Any, **options: Any) -> Any:
        answer = await fetch(*args, **options)
        self.is_watched = True
        if isinstance(answer, tuple):
            response, stream = answer
            return response, _WatchedStream(stream, self)
        self.note(answer)
        return answer

    def note(self, answer: Any) -> None:
        """Records the finish reason of a whole answer or of a chunk."""
        for choice in (getattr(answer, "choices", None) or [])[:1]:
            # LiteLLM turns a reason such as "error" into "stop", and keeps the original here.
            original = getattr(choice, "provider_specific_fields", None) or {}
            if reason := original.get("native_finish_reason") or choice.finish_reason:
                self.reasons.append(reason)

    def check(self, output: list[Any], *, has_text: bool) -> None:
        """Raises if the answer with these items has not ended normally."""
        has_calls = any(item.type.endswith("_call") for item in output)
        for reason in self.reasons:
            check_ending(
                reason, has_text=has_text, has_calls=has_calls, cut_off=agents.ModelBehaviorError
            )


class _WatchedStream:
    """Stands in for a stream of chunks, which the SDK also closes and reads headers from."""

    def __init__(self, stream: Any, ending: ChatEnding) -> None:
        self._stream = stream
        self._ending = ending

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    async def __aiter__(self) -> AsyncIterator[Any]:
        async for chunk in self._stream:
            self._ending.note(chunk)
            yield chunk
