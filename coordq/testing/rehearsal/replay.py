"""Replays the rehearsal's tasks in a new process, and compares their results."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from coordq._sync.client import Client
from coordq.base.json_fields import dump_json, read_json
from coordq.testing.rehearsal.run import WatchedRun
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.context import Context
from coordq.work.handlers.middleware import CallNext, Middleware
from coordq.work.replay.effects.call_stack import Place, definition_of, shown_path
from coordq.work.tasks.model import Task, TaskState
from coordq.work.worker.child.backend.context_clients import ContextClients
from coordq.work.worker.replay_check import ReplayResult, open_checker

if TYPE_CHECKING:
    from coordq.testing.rehearsal.files import FileCheck
    from coordq.testing.rehearsal.model import Finding

TIMEOUT_S: Final = 120.0
_SHOWN_CHARACTERS: Final = 60
_TIMES: Final = re.compile(
    r"\d{4}-\d\d-\d\d[ T][\d:.]+|\d\d:\d\d:\d\d[\d.]*|\d[\d.e-]* ?(ms|s|seconds)\b"
    r"|(time|elapsed|duration|latency|seconds|_ms|_s|_at)\w*\W+\d[\d.e-]*",
    re.IGNORECASE,
)
"""Matches timestamps and durations, which differ between runs without doing harm."""
_CURE: Final = (
    "Get the time, random values and data from elsewhere in ctx.step, and turn off a framework's "
    "own memory."
)


class ReplayCheck(Middleware):
    """Checks the replays of tasks. As a middleware, it sees how each handler ends.

    Args:
        send: Called with the ID of a task and a finding.
        files: Knows which files each replay has read.
    """

    def __init__(self, send: Callable[[str, Finding], None], files: FileCheck) -> None:
        self._send = send
        self._files = files
        self._runs_to_end = False
        self._run: WatchedRun | None = None
        self._result: bytes | None = None
        self._has_raised = False

    async def wrap_run(self, ctx: Context, call_next: CallNext) -> Any:
        run = self._run = WatchedRun(ctx, self._send)
        run.dry_replay.runs_to_end = self._runs_to_end
        try:
            result = await call_next()
        except Exception:
            self._has_raised = True
            raise
        self._result = run.handler.dump_result(result)
        return result

    async def check(
        self, client: Client, agents: Sequence[Agent], task_ids: list[str], with_effects: list[str]
    ) -> None:
        """Replays tasks. Those in `with_effects` end with an effect, and stop before it."""
        saved = [
            (client.tasks.get(task_id), client.tasks.journal(task_id, show_secrets=True))
            for task_id in task_ids
        ]
        clients = ContextClients(client.engine.address, client.engine.shards)
        async with open_checker(agents, clients, timeout_s=TIMEOUT_S) as checker:
            for task, journal in saved:
                has_succeeded = task.state is TaskState.SUCCEEDED
                self._runs_to_end = has_succeeded and task.id not in with_effects
                self._run, self._result, self._has_raised = None, None, False
                self._report(await checker.check(journal), task)

    def _report(self, replay: ReplayResult, task: Task) -> None:
        run = self._run
        if run is None:  # The task has no steps or waits, so there was nothing to replay.
            return
        is_fault = True
        if replay.status == "unchecked":
            is_fault = self._has_raised and not run.dry_replay.obstacle
            problem = f"{'fails' if is_fault else 'could not be checked'}. {replay.problem}"
        elif replay.problem:
            problem = f"differs from the first run. {replay.problem}"
        elif not self._runs_to_end:
            return
        elif self._result is None:
            problem = "makes a step or wait that the first run did not make"
        elif (result := read_json(self._result)) != task.result:
            texts = [dump_json(one).decode() for one in (result, task.result)]
            is_fault = _TIMES.sub("", texts[0]) != _TIMES.sub("", texts[1])
            problem = "returns {}, but the first run returned {}".format(*_differing_parts(texts))
        else:
            return
        message = f"a replay in a new process {problem}."
        if is_fault:
            run.report("replay", *self._blame(run, task, message))
        else:
            run.report("replay", definition_of(run.handler.original), message, is_fault=False)

    def _blame(self, run: WatchedRun, task: Task, message: str) -> tuple[Place, str]:
        """Returns the line that has probably caused a fault, and the message with its cure."""
        if changed := self._files.changed_input(task.id, task.created_ms):
            path, place = changed
            cause = f"reads {shown_path(path)}, which the first run has written later"
            return place, f"{cause}. So {message} Read the file in ctx.step."
        return definition_of(run.handler.original), f"{message} {_CURE}"


def _differing_parts(texts: list[str]) -> list[str]:
    """Returns a short part of each text, around their first difference."""
    common = os.path.commonprefix(texts)  # noqa: RUF071 - they are not paths
    start = max(0, len(common) - _SHOWN_CHARACTERS // 2)
    end = start + _SHOWN_CHARACTERS
    return [f"{'...' * (start > 0)}{one[start:end]}{'...' * (len(one) > end)}" for one in texts]
