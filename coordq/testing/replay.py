"""Replays a saved journal in a test, as `coordq check-replay` does with the tasks in Redis."""

from __future__ import annotations

import asyncio
import os
from typing import Final

from coordq.base.durations import Duration, as_seconds
from coordq.engine.redis_url import parse
from coordq.errors import InvalidOption, Refused
from coordq.work.handlers.agent import Agent
from coordq.work.journal.saved_journal import SavedJournal
from coordq.work.replay.identity import running_task
from coordq.work.worker.child.backend.context_clients import ContextClients
from coordq.work.worker.replay_check import open_checker

_NO_REDIS: Final = "redis://no-redis.invalid"
"""A dummy URL for the clients that handlers use during a replay.

It is never contacted, because each request is rejected before the client connects.
"""
_MASKED: Final = (
    " Secrets in this journal are masked, which may be the cause. Save one with made-up secrets, "
    "and with --show-secrets."
)


def check_replay(
    journal: SavedJournal | str | os.PathLike[str], /, *agents: Agent, timeout: Duration = 30.0
) -> None:
    """Checks that a task's handler still matches a saved journal. It needs no Redis.

    No step runs, but the code between the steps does, with its dependencies and middleware. Its
    messages, output and enqueued tasks are dropped. A changed proposal in `wait_approval` does not
    count as a mismatch.

    The replay ends at the point that the task had reached, and for an ended task its whole path is
    checked. Save a journal with `coordq task journal ID` or
    `client.tasks.journal(task_id).save(path)`. Secret arguments are masked, so if the replay
    depends on a secret, run a task with a made-up secret, and save it with `--show-secrets`.

    Args:
        journal: What `client.tasks.journal` has returned, or the path of its file.
        agents: The agents, one of which must define the task.
        timeout: How long the replay may take. Defaults to 30.

    Raises:
        Refused: A worker would hold the task, or could not bind its arguments
            (`journal-mismatch`). Or the replay could not be completed (`not-checked`), for example
            because the handler raised an error, or needed Redis outside steps.
        InvalidInput: The file holds no journal.
        InvalidOption: It was called in an async test, which needs `check_replay_async`.
        OSError: The file cannot be read.
    """
    if running_task() is not None:
        raise InvalidOption("In an async test, use `await check_replay_async(...)`.")
    asyncio.run(check_replay_async(journal, *agents, timeout=timeout))


async def check_replay_async(
    journal: SavedJournal | str | os.PathLike[str], /, *agents: Agent, timeout: Duration = 30.0
) -> None:
    """Does the same as `check_replay`. An async handler runs on the event loop of the test."""
    if not agents or not all(isinstance(agent, Agent) for agent in agents):
        raise InvalidOption("check_replay takes a journal, and then one or more agents.")
    saved = journal if isinstance(journal, SavedJournal) else SavedJournal.load(journal)
    clients = ContextClients(parse(_NO_REDIS, namespace="replay"), shards=1)
    timeout_s = as_seconds(timeout)
    async with open_checker(agents, clients, timeout_s=timeout_s, has_redis=False) as checker:
        result = await checker.check(saved)
    if result.status == "fits":
        return
    problem = f"{result.problem}.{_MASKED if saved.has_masked_secrets else ''}"
    if result.status in {"unchecked", "unknown"}:
        message = f"Task {saved.name!r} could not be checked. {problem}"
        raise Refused(message, code="not-checked", id=saved.id)
    message = f"Task {saved.name!r} does not match its journal. {problem}"
    raise Refused(message, code="journal-mismatch", id=saved.id)
