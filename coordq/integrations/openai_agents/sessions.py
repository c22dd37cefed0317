"""Runs session reads and writes as steps, so a replay reads the same items and adds none."""

from __future__ import annotations

from functools import wraps
from typing import Any, Final

import agents

from coordq.integrations.agent_core.agent_steps import unsupported
from coordq.integrations.agent_core.step_summaries import with_summary
from coordq.integrations.openai_agents.run import current_run
from coordq.work.journal.summary import RECORD

_METHODS: Final = ("get_items", "add_items", "pop_item", "clear_session")


class DurableSession:
    """Wraps an SDK `Session` so that each method call is a step."""

    def __init__(self, session: agents.Session) -> None:
        # Reject OpenAI-hosted sessions and compacting sessions. The SDK calls private methods on
        # both types, and those calls would not run as steps.
        is_remote = isinstance(session, agents.OpenAIConversationsSession)
        if is_remote or hasattr(session, "run_compaction"):
            raise unsupported(type(session).__name__, "Use another session, or conversation_id=")
        self.session_id = session.session_id
        self.session_settings = getattr(session, "session_settings", None)
        for name in _METHODS:
            setattr(self, name, _as_step(session, name))


def _as_step(session: agents.Session, name: str) -> Any:
    method = getattr(session, name)

    # Keep the method's signature, which the SDK inspects to decide whether to pass the run's
    # context.
    @wraps(method)
    async def durable(*args: Any, **kwargs: Any) -> Any:
        async def call() -> Any:
            return await method(*args, **kwargs)

        run = current_run.get()
        if run and str(getattr(session, "db_path", "")) == ":memory:":
            advice = "It would be empty after a replay. Use a database that all workers can reach"
            raise unsupported("A session in memory", advice, has_alternative=True)
        if run is None:
            return await call()
        # Lists show the steps that change the session, since a rewind would repeat them.
        step = with_summary(run.ctx.step, RECORD if name == "get_items" else None)
        return await step(run.key(f"session.{name}"), call)

    return durable
