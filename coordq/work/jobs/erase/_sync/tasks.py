# Generated from ../tasks.py by scripts/generate: do not edit.
"""Erases tasks and flows, and their lines in the history. These tell whose an ID is."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, groupby
from operator import itemgetter
from typing import Final

from coordq.base.ids import is_id, shard_of
from coordq.engine.call import SMALL_PAGE, as_text, chunks
from coordq.engine.codes import END_NOTICE, STATE, STATES
from coordq.errors import Conflict, FlowNotFound, Refused, UnrecognizedData
from coordq.work.flows import calls as flow_calls
from coordq.work.jobs import calls
from coordq.work.jobs.calls import TaskHead
from coordq.work.jobs.erase._sync.erasure import Eraser, Erasure
from coordq.work.jobs.erase.model import REASON
from coordq.work.tasks.options.spec import TaskSpec, read_spec

HISTORY: Final = "task-history"
FLOW_PAGE: Final = 20


class TaskEraser(Eraser):
    """Erases the owner's tasks, and the flows that have no other tasks."""

    def __init__(self, erasure: Erasure) -> None:
        super().__init__(erasure)
        self._of_others: set[str] = set()
        """The tasks whose records need not be read again."""

    def find(self) -> None:
        """Reads the history and all records."""
        self._history: dict[tuple[int, str], set[str]] = {}
        ended = self._find_in_history()
        self._tasks, notices = self._find_records()
        # Somebody else may have reused the ID of an expired task.
        ended = {task_id: spec for task_id, spec in ended.items() if task_id not in self._of_others}
        shared_flows = self.erasure.shared_flows
        specs = ended | {task.id: task.spec for task in self._tasks}
        for task_id, spec in specs.items():
            self.erasure.ids.add(task_id)
            if task_id not in self.erasure.adopted:  # An adopted task may be in another's job.
                self.erasure.ids.add(spec.job_id(task_id))
        self._flows = {task.spec.flow for task in self._tasks} - shared_flows - {""}
        self.erasure.ids |= self._flows
        self.erasure.ids -= shared_flows - {self.owner.job}
        self._tasks += [notice for notice in notices if notice.subject in self.erasure.ids]
        self._ids = {*ended, *(task.id for task in self._tasks)}
        self.erasure.ids |= self._ids
        self.erasure.note("tasks", self._ids)
        self.erasure.note("flows", self._flows)
        self.erasure.note("history entries", chain(*self._history.values()))

    def _is_owned(self, task_id: str, spec: TaskSpec) -> bool:
        return task_id in self.erasure.adopted or self.owner.has(spec.tenant, spec.job_id(task_id))

    def _find_records(self) -> tuple[list[TaskHead], list[TaskHead]]:
        """Returns the owner's tasks, and all end notices, which name no tenant or job."""
        own, notices, unnamed = [], [], []
        self._of_others -= self.erasure.adopted
        for shard, keys in groupby(self.erasure.keys("t:"), itemgetter(0)):
            ids = {key.removeprefix("t:") for _, key in keys} - self._of_others
            for page in chunks(filter(is_id, ids), calls.HEADS_MAX):
                for task in self.engine.run(calls.read_heads(shard, page)):
                    if self._is_owned(task.id, task.spec):
                        own.append(task)
                    elif task.subject:
                        notices.append(task)
                    elif self.owner.job and task.spec.depth and not task.spec.job:
                        unnamed.append(task)
                    else:
                        self._note_as_foreign(task)
        return self._with_descendants(own, unnamed), notices

    def _with_descendants(self, own: list[TaskHead], unnamed: list[TaskHead]) -> list[TaskHead]:
        """Adds the children that 0.5.0 has spawned, which name their parent but no job."""
        tenants = {task.id: task.spec.tenant for task in own}
        for task in sorted(unnamed, key=lambda task: task.spec.depth):
            if tenants.get(task.spec.parent) == task.spec.tenant:
                tenants[task.id] = task.spec.tenant
                self.erasure.adopted.add(task.id)
                own.append(task)
            else:
                self._note_as_foreign(task)
        return own

    def _note_as_foreign(self, task: TaskHead) -> None:
        self._of_others.add(task.id)
        self.erasure.shared_flows.add(task.spec.flow)

    def _find_in_history(self) -> dict[str, TaskSpec]:
        """Returns the owner's ended tasks. Their logs and large values may outlive the records."""
        ended = {}
        for shard in range(self.engine.shards):
            # Read the newest page first, because it may be closed at any time.
            pages = {"": self.erasure.command(shard, "GET", HISTORY)}
            for member in self.erasure.pairs(shard, "ZSCAN", f"{HISTORY}:pages"):
                number = member.partition(" ")[0].lstrip("0")
                pages[member] = self.erasure.command(shard, "GET", f"{HISTORY}:{number}")
            for member, page in pages.items():
                for task_id, spec in _read_page(page or b""):
                    is_notice = spec.name == END_NOTICE.NAME and task_id in self.erasure.ids
                    if is_notice or self._is_owned(task_id, spec):
                        ended[task_id] = spec
                        self._history.setdefault((shard, member), set()).add(task_id)
        return ended

    def stop(self, *, force: bool) -> bool:
        """Cancels the flows and tasks. Without `force`, clean-up tasks and hooks may still run."""
        unfinished = [task for task in self._tasks if task.state in STATES.UNFINISHED]
        # A running task may cause more work at any moment, which only its job's cancel reaches.
        running = (task for task in unfinished if task.state == STATE.RUNNING and not task.subject)
        for job_id in {task.spec.job_id(task.id) for task in running} & self.erasure.ids:
            self.engine.run(calls.cancel_job(job_id, REASON))
        for flow_id in self._flows & {task.spec.flow for task in unfinished}:
            # Cancel the flow itself, or it would fail and run its callback.
            with suppress(Conflict, FlowNotFound, Refused):
                self.engine.run(flow_calls.cancel(flow_id, reason=REASON))
        to_cancel = (
            task.id for task in unfinished if force or not (task.spec.is_clean_up or task.subject)
        )
        self._apply("force" if force else "cancel", to_cancel)
        return bool(unfinished)

    def delete(self) -> None:
        """Deletes the flows, then the remaining records, and the history last."""
        for flow_id in self._flows:
            with suppress(Conflict):  # The flow has yet to end, so the next sweep deletes it.
                while (self.engine.run(flow_calls.delete(flow_id, limit=FLOW_PAGE))).more:
                    pass
        is_left = {flow for flow in self._flows if self._flow_exists(flow)}
        # The tasks of a flow that is left must stay, because they lead to it.
        postponed = {task.id for task in self._tasks if task.spec.flow in is_left}
        notices = {task.id for task in self._tasks if task.subject}
        self._apply("delete", notices)
        self._apply("delete", self._ids - notices - postponed)
        for (shard, member), ids in self._history.items():
            self.engine.run(calls.remove_from_history(shard, member, ids))

    def _apply(self, action: str, ids: Iterable[str]) -> None:
        """Cancels or deletes tasks; see lua/jobs/erase_tasks.lua for the actions."""
        for _, of_shard in groupby(sorted(sorted(ids), key=shard_of), shard_of):
            for page in chunks(of_shard, SMALL_PAGE):
                while page:
                    del page[: self.engine.run(calls.erase_tasks(action, page))]

    def _flow_exists(self, flow_id: str) -> bool:
        return bool(self.erasure.command(shard_of(flow_id), "EXISTS", f"flow:{flow_id}"))


def _read_page(page: bytes) -> Iterator[tuple[str, TaskSpec]]:
    """Yields the tasks of a history page, whose lines lua/history/lib/writer.lua describes."""
    fields_before_spec = 8
    for line in page.splitlines():
        with suppress(ValueError, UnrecognizedData):
            summary, _errors, *ids = line.split(b"\t")
            spec = read_spec(summary.split(b" ", fields_before_spec)[-1])
            yield from ((as_text(task_id), spec) for task_id in ids)
