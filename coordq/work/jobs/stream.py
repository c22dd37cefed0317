"""Reads the stream of a job, by merging the first task's output with the job's log on each shard.

An item is yielded only when every other source has been read up to a later time. So a live reader
gets the same order as a late one. The cursor has one part for each source, however many tasks the
job has. lua/jobs/lib/log.lua describes what is stored.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, override

from coordq.base.clock import monotonic
from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.engine.call import BLOCK_S, Call
from coordq.engine.codes import STATE
from coordq.errors import NotFound
from coordq.work.jobs.calls import JobActivity, get_activity
from coordq.work.journal.output.model import OutputItem
from coordq.work.journal.output.reader import ItemSource, OutputReader, Watchers
from coordq.work.tasks.calls.claim import choose_agent
from coordq.work.tasks.catalog.declared_options import get_declarations
from coordq.work.tasks.history.api import find_summary
from coordq.work.tasks.model import BY_LETTER, TaskState
from coordq.work.tasks.options.spec import TaskSpec, read_spec

_FIRST_READ: Final = "end_read"
"""The part of a cursor which says that the first task has ended, and its output was read."""
_CHECK_MIN_S: Final = 0.05
"""The shortest time between two checks for the end. It grows to BLOCK_S while the job is quiet."""


class JobReader(OutputReader):
    """The read state of one `job.stream` call."""

    def __init__(self, watchers: Watchers, job_id: str, after: str) -> None:
        super().__init__(watchers, job_id, after, children=False)
        self.reads_one_task = False
        shards = range(len(watchers))
        self._logs = [self._add(job_id, f"log_{shard:04}", job_id, shard) for shard in shards]
        self._agents: dict[str, list[Any]] = {}
        """Maps task names to the agents that declare them."""
        self._expired_state: TaskState | None = None
        """The state in which the first task has ended, if its record has expired."""
        self._news_at = monotonic()
        self._check_at = 0.0

    @override
    async def read(self, timeout_s: float | None) -> Iterable[OutputItem]:
        self._note_if_first_is_read()
        # Nothing wakes a reader when the last member ends or the last message is handled.
        if self._first.position.state != STATE.RUNNING:
            until_check_s = max(_CHECK_MIN_S, self._check_at - monotonic())
            timeout_s = min(until_check_s, math.inf if timeout_s is None else timeout_s)
        return await super().read(timeout_s)

    @override
    def _complete_until(self, source: ItemSource) -> float:
        is_final = source.position.state in {STATE.SUCCEEDED, "missing"}
        return math.inf if is_final else source.read_us

    @override
    async def _find_end(self) -> OutputItem | None:
        first = self._first.position
        if first.state in {"", STATE.RUNNING} or monotonic() < self._check_at:
            return None
        quiet_s = monotonic() - self._news_at
        self._check_at = monotonic() + min(BLOCK_S, max(_CHECK_MIN_S, quiet_s / 4))
        # Work can move to a shard that was just found idle. A second round finds that work, or the
        # item that it has added to the log.
        for _round in range(2):
            shards = await self._read_activity()
            for shard, log in zip(shards, self._logs, strict=True):
                if shard.is_busy or shard.last != log.position.read:
                    return None
        home = shards[first.shard]
        if home.state and home.state != first.state:  # It was retried, and has ended again.
            self._first.position = first._replace(state="")
            self._first.page = None
            return None
        state = BY_LETTER.get(first.state) or self._expired_state
        if state is None and home.flow not in TaskState:
            raise self._lost(self.root)
        return OutputItem(
            "end", self._cursor_text(), self.root, state=state or TaskState(home.flow)
        )

    @override
    async def _state_of_missing_root(self) -> str:
        """Returns "missing" if the stream is complete without the first task's record."""
        shards = await self._read_activity()
        if shards[shard_of(self.root)].flow:
            return "missing"
        watcher = self._watchers[shard_of(self.root)].get()
        summary = await watcher.query(partial(find_summary, task_id=self.root))
        if summary is None or (summary.had_output and _FIRST_READ not in self._cursor):
            raise self._lost(self.root)
        for shard, log in zip(shards, self._logs, strict=True):
            may_be_deleted = shard.deleted_ms >= (summary.started_ms or summary.ended_ms)
            if may_be_deleted and not log.position.read:
                raise self._lost(self.root)
        self._expired_state = summary.state
        return "missing"

    @override
    async def _describe(self, source: ItemSource, about: bytes) -> dict[str, Any]:
        self._news_at = monotonic()
        self._check_at = min(self._check_at, self._news_at + _CHECK_MIN_S)
        if source is self._first:
            return await super()._describe(source, about)
        head, _, details = about.partition(b"\n")
        agent, kind, task_id, spec_line = head.decode().split(" ", 3)
        if kind == "message":
            return _describe_message(details)
        spec = read_spec(spec_line.encode())
        if agent == "-":
            agent = await self._agent_of(task_id, spec)
        fields = {"kind": "chunk" if kind == "output" else kind, "task_id": task_id, "agent": agent}
        fields |= {"name": spec.name, "tenant": spec.tenant}
        if kind == "approval":
            fields["key"], fields["request_id"] = read_json(details)
        return fields

    async def _agent_of(self, task_id: str, spec: TaskSpec) -> str:
        """Returns the agent that workers choose for a task. Redis does not know it at a claim."""
        if spec.name not in self._agents:
            self._agents[spec.name] = [
                SimpleNamespace(name=one.agent, role=one.role, capabilities=one.capabilities)
                for one in await self._run(get_declarations(spec.name))
            ]
        return choose_agent(self._agents[spec.name], task_id, spec) or spec.assignee

    async def _read_activity(self) -> list[JobActivity]:
        calls = [get_activity(shard, self.root) for shard in range(len(self._logs))]
        return await asyncio.gather(*map(self._run, calls))

    async def _run[T](self, call: Call[T]) -> T:
        return await self._watchers[call.shard].get().query(lambda engine: engine.run(call))

    @override
    def _cursor_text(self) -> str:
        self._note_if_first_is_read()
        return super()._cursor_text()

    def _note_if_first_is_read(self) -> None:
        """Lets this reader and its cursors continue when the first task has expired."""
        has_ended = self._first.position.state in {STATE.SUCCEEDED, STATE.CANCELLED}
        if has_ended and not self._first.items:
            self._cursor[_FIRST_READ] = "1"

    @override
    def _lost(self, task_id: str, *, is_deleted: bool = False) -> NotFound:
        return NotFound(
            f"Part of the stream of job {task_id} is no longer stored: it has expired, it was more "
            "than a job keeps, or Redis was nearly full. Use the results of its tasks instead.",
            code="output-lost",
            id=task_id,
        )


def _describe_message(details: bytes) -> dict[str, Any]:
    from coordq.fleet.bus.channel import LANES
    from coordq.fleet.bus.model import read_message

    place, header, body = details.split(b"\n", 2)
    stream, turn, *names = place.decode().split()
    priority = {lane: name for name, lane in LANES.items()}.get(stream[0], "normal")
    message = read_message(stream[1:], priority, header, body, turn=int(turn))
    # "*" stands for all participants. "-" marks an answer, which only its asker gets.
    recipients = None if names == ["*"] else tuple(name for name in names if name != "-")
    about = {"agent": message.sender, "message": message, "recipients": recipients}
    return {"kind": "message", "task_id": "", "tenant": message.tenant} | about
