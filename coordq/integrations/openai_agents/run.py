"""The state of one agent run in the OpenAI Agents SDK, and the keys of its steps.

A step key is `<run>/<turn>/<call>`, such as `clerk/2/model` or `clerk/2/search[call_7]`. `<run>` is
the name of the first agent. `<turn>` counts the model calls, and keeps counting after a handoff.

The journals of existing tasks contain these keys, so the format must not change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final

import agents
from agents.tracing.scope import Scope

from coordq.integrations.agent_core.agent_steps import ModelOptions, numbered_key
from coordq.integrations.agent_core.listener_calls import ListenerAgentRuns

current_run: Final[ContextVar[SdkRun | None]] = ContextVar("coordq_agent_run", default=None)
listener_runs: Final = ListenerAgentRuns("openai_agents")
in_run_sync: Final = ContextVar("coordq_in_run_sync", default=False)


@dataclass(eq=False)
class SdkRun:
    """The state of one `DurableRunner.run` call, or of a tool call that may run sub-agents."""

    ctx: Any
    """The task's context, from `bridge.awaitable_context`."""
    name: str
    trace: agents.Trace
    """The SDK's trace.

    It is active only inside steps. A replay skips finished steps, and so adds no duplicate spans.
    """
    options: ModelOptions
    emits: bool = False
    holds_text: bool = False
    """Whether the text of the current model call has to pass a guardrail before it is emitted."""
    is_guarded: bool = False
    """Whether a guardrail applies to all agents of the run."""
    emits_events: bool = False
    open_calls: list[str] = field(default_factory=list)
    """The ids of the tool calls in the model's latest response."""
    turn: int = 0
    last_model_key: str = ""
    owner: object = None
    """Identifies the call of the SDK's Runner that this agent run belongs to.

    Any other Runner call is a nested call, and is rejected. The value is normally the call's
    `usage` object, since each call has its own.
    """
    _counts: Counter[str] = field(default_factory=Counter)
    _inner: dict[str, SdkRun] = field(default_factory=dict)

    def key(self, label: str) -> str:
        """Returns the next step key for a label. A repeated key gets a number to make it unique.

        `ctx.step` normally adds that number, but it counts only within one asyncio task, and the
        SDK uses several.
        """
        key = f"{self.name}/{self.turn}/{label}"
        self._counts[key] += 1
        return numbered_key(key, self._counts[key])

    def inside(self, label: str) -> SdkRun:
        """Returns the SdkRun for an agent that runs inside the tool call `label`.

        When the tool call continues after an approval, it gets the same SdkRun again.
        """
        name = f"{self.name}/{self.turn}/{label}"
        new = SdkRun(self.ctx, name, self.trace, self.options)
        return self._inner.setdefault(name, new)


@contextmanager
def tracing_to(trace: agents.Trace) -> Iterator[None]:
    """Makes `trace` the parent of the SDK's spans. The trace is neither started nor ended."""
    trace_token = Scope.set_current_trace(trace)
    span_token = Scope.set_current_span(None)
    try:
        yield
    finally:
        Scope.reset_current_span(span_token)
        Scope.reset_current_trace(trace_token)
