"""Describes the steps of agents for the timeline. See `StepSummary`."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import fields, is_dataclass, replace
from typing import Any, Final

from pydantic import BaseModel

from coordq.base.json_fields import read_json
from coordq.base.masking import is_secret_name, mask_fields, mask_keywords, mask_texts
from coordq.integrations.agent_core.agent_events import mask_secrets
from coordq.work.journal.summary import StepSummary, start_of
from coordq.work.replay.current import current_context
from coordq.work.replay.steps.step_caller import StepCaller

_VALUE_MAX: Final = 100
_ARGS_MAX: Final = 400
_EXAMINED_MAX: Final = 20_000
"""How much of a text is masked. That is far more than is shown, so that no secret is cut in two."""
_NAMED_VALUE: Final = re.compile(
    r"""(?<![\w-])([\w-]++)(?=\\*["']? ?[:=] ?"""
    r"""(?:\\*"([^"\\]{4,2000})|\\*'([^'\\]{4,2000})|(?:Bearer |Basic )?([^\s"'\\,;&}]{6,2000})))"""
)
"""Matches a name with its value in any text, as in `"token": "abcd"` or `API_KEY=abcdef`."""


def with_summary(step: StepCaller[Any], summary: StepSummary | None) -> StepCaller[Any]:
    """Returns a `step` that stores the summary with each attempt, whether it succeeds or not."""
    return step._with(step_summary=summary)  # noqa: SLF001 - internal API


def tool_summary(name: str, args: object, node: str = "") -> StepSummary:
    """Describes a call of a tool. `args` may be JSON text."""
    data = _as_data(args)
    with suppress(ValueError):
        data = read_json(data)
    data = mask_fields(data, ["auth"])  # HTTP clients take a user and a password under that name.
    named = data.items() if isinstance(data, dict) else [("input", data)]
    # Shorten each value separately, so that a long one does not hide the others.
    pairs = [f"{key}={start_of(_masked(repr(value)), _VALUE_MAX)}" for key, value in named]
    return StepSummary("tool", name, node, args=start_of(_masked(", ".join(pairs)), _ARGS_MAX))


def note_answer(model: str | None, text: str, tools: Iterable[str], tokens: int) -> None:
    """Adds a model's answer to the summary of the running step."""
    step = current_context()._step  # noqa: SLF001 - internal API
    if step and step.summary:
        asked = replace(step.summary, kind="model", name=model or step.summary.name)
        step.summary = replace(asked, text=_as_text(text), tools=tuple(tools), tokens=tokens)


def note_result(result: object, *, is_error: bool = False) -> None:
    """Adds a tool's result to the summary of the running step."""
    step = current_context()._step  # noqa: SLF001 - internal API
    if step and step.summary:
        step.summary = replace(step.summary, text=_as_text(result), is_error=is_error)


def _as_text(value: object) -> str:
    data = _as_data(value)
    text = data if isinstance(data, str) else _as_json(data)
    if not text:
        return ""
    if len(text) > _EXAMINED_MAX:
        return _masked(text)  # Searching all fields of a large result would block the event loop.
    # Frameworks often turn a result into JSON text, whose secret fields need masking too.
    with suppress(ValueError):
        parsed = read_json(data)
        masked = mask_fields(parsed)
        if masked != parsed:
            data = masked
    if not isinstance(data, str):
        data = _as_json(mask_fields(data))
    return _masked(data)


def _as_json(data: object) -> str:
    return json.dumps(data, ensure_ascii=False, separators=(",", ":"))


def _as_data(value: object) -> Any:
    if type(value) is str:
        return value
    # Unlike pydantic, the json module does not consume the generators and files that it finds.
    with suppress(Exception):  # A summary must not fail its step.
        return read_json(json.dumps(value, default=_fields_or_text, skipkeys=True))
    return f"<{type(value).__name__}>"


def _fields_or_text(value: object) -> object:
    if isinstance(value, bytes):
        return f"<{len(value):,} bytes>"
    # Leave out the fields that an object hides in its own representations.
    if isinstance(value, BaseModel):
        hidden = {name for name, field in type(value).model_fields.items() if not field.repr}
        return value.model_dump(exclude=hidden, warnings=False)
    if is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in fields(value) if field.repr}
    return str(value)


def _masked(text: str) -> str:
    text = text[:_EXAMINED_MAX]
    named = _NAMED_VALUE.findall(text)
    secrets = {"".join(values) for name, *values in named if is_secret_name(name)}
    text = mask_texts(text, sorted(secrets, key=len, reverse=True))
    masked: str = mask_secrets(current_context(), text)
    return mask_keywords(masked).encode(errors="replace").decode()
