"""Stores the changes to a workspace with the outcomes of steps, and restores them in a replay.

The folder is scanned when a step begins and ends. What has changed since the previous outcome
becomes a *change set*, which names the change sets before it, as a commit names its parents. An
outcome names the latest change sets. To replay the outcome, these are applied after their
predecessors, each only once in a run. A finished step thus brings back the files of its nested
steps, although a replay skips those steps.

A scan cannot tell who wrote a file. So a change set may hold the partial files of parallel steps,
and it lists those steps.
"""

from __future__ import annotations

import asyncio
import os
import stat
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from coordq.base import clock
from coordq.errors import PayloadTooLarge
from coordq.work.journal.model import STEP, SUCCEEDED, ChangeSet, Entry
from coordq.work.journal.workspaces.folder import Folder, Stamps, sizes_of
from coordq.work.journal.workspaces.model import (
    CONTENT_MAX,
    dump_changes,
    largest_path,
    load_changes,
)
from coordq.work.replay.files.workspace_folder import EXCLUDE_IT, STEP_KEY, WorkspaceFolder
from coordq.work.tasks.model import step_name

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.steps.steps import StepCall

_WAIT_KEY: Final = f"{STEP_KEY} wait"


class ChangeLog:
    """The change sets of one workspace. Its methods run on the event loop.

    Args:
        log: Adds a line to the task's log.
    """

    def __init__(
        self, run: DurableRun, folder: WorkspaceFolder, log: Callable[[str], None]
    ) -> None:
        self._run = run
        self._folder = folder
        self._log = log
        self.has_starting_point = False
        self._before_waits: list[Entry] = []
        """The entries that earlier runs of this block have stored before waits, until restored."""
        self._applied: set[str] = set()
        """The IDs of the change sets that the folder contains."""
        self._latest: list[str] = []
        """The IDs of the applied change sets that are not the parent of another one."""
        self._lock = asyncio.Lock()
        """Held while a change set is made or applied."""
        self._unfinished: set[str] = set()
        """The steps and sections without an outcome, whose writes may be in the next change set."""
        self._partly_stored: set[str] = set()
        """The steps and sections whose writes may be in a change set that this run has stored."""

    def load(self) -> None:
        """Finds what earlier runs have stored before the waits of a block that begins now."""
        opened_at = self._run.cancellation.replayed_until
        stored = _stored_before_waits(self._run)
        self._before_waits = [entry for entry in stored if entry.number > opened_at]

    # -- Storing changes ---------------------------------------------------------------------------

    async def begin(self, step_id: str, *, is_alone: bool) -> None:
        """Prepares for a step or section that may change files."""
        if is_alone:
            self._unfinished.clear()
        await self.note_starting_point()
        # Apply the change sets in which parallel steps have stored this step's partial files. If
        # they were applied while the step runs again, they would overwrite its new files.
        journal = self._run.journal
        entries = journal.changes_during.get(step_id, [])
        for entry in entries:
            is_nested = entry.id.startswith(f"{step_id}/")
            if not is_nested and journal.outcomes.get(entry.call) is entry:
                await self._restore(entry.change_set_ids)
        if any(self._applied.issuperset(entry.change_set_ids) for entry in entries):
            self._log(
                f"warning: the step {step_name(step_id)!r} runs again, and may find half-written "
                "files from its interrupted attempt, because a parallel step has stored them"
            )
        self._unfinished.add(step_id)
        await self._folder.scan(Folder.mark_changed)

    def note_finished(self, step_id: str) -> None:
        """Records that a step or section has an outcome."""
        self._unfinished.discard(step_id)

    async def has_changes(self, step: StepCall) -> bool:
        """Returns whether a failed attempt may have changed files."""
        if not step.options.changes_files:
            return False
        return bool(await self._folder.scan(Folder.scan)) or step.id in self._partly_stored

    async def add_before_wait(self) -> None:
        """Adds an entry with the changes since the last step to the journal, if there are any."""
        occurrence = len(_stored_before_waits(self._run)) + 1
        entry = Entry(STEP, f"{_WAIT_KEY}#{occurrence}", SUCCEEDED, optional=True)
        entry.ended_ms = clock.redis_now_ms()
        await self.add_to(entry)
        if entry.changes:
            self._run.writer.add(entry)

    async def add_to(self, entry: Entry) -> None:
        """Adds the changes since the last change set to an outcome."""
        subject = f"The files that step {step_name(entry.id)!r} has changed"
        async with self._lock:
            # The error is final, because a retry would repeat the step's other effects.
            problem = f"{subject} cannot be stored"
            with self._folder.failing_the_run(problem, EXCLUDE_IT, is_final=True):
                if stamps := await self._folder.in_thread(self._folder.files.scan):
                    entry.changes = await self._store(stamps, subject)
                    self._note_applied(entry.changes)
                    self._partly_stored.update(entry.changes["steps"])
                    self._folder.set_baseline(stamps)
        entry.change_set_ids = self._latest

    async def _store(self, stamps: Stamps, subject: str) -> ChangeSet:
        steps = sorted(self._unfinished)
        sizes = sizes_of(stamps)
        if sum(sizes.values()) > CONTENT_MAX:
            raise _too_large(subject, sizes, f"The limit is {CONTENT_MAX:,}")
        changes = await self._folder.in_thread(self._folder.files.read, stamps)
        data = await self._folder.in_thread(dump_changes, changes)
        try:
            data = await self._run.backend.store_blob(self._run.claim, data, subject)
        except PayloadTooLarge:
            limit = "Even compressed, they need a blob store, which you set with COORDQ_BLOB_URL"
            raise _too_large(subject, sizes, limit) from None
        return ChangeSet(
            id=os.urandom(8).hex(),
            parents=self._latest,
            steps=steps,
            files=sum(not stat.S_ISDIR(change.mode) for change in changes.values()),
            data=data.decode(),
        )

    def _note_applied(self, change_set: ChangeSet) -> None:
        self._applied.add(change_set["id"])
        others = [one for one in self._latest if one not in change_set["parents"]]
        self._latest = [*others, change_set["id"]]

    # -- Restoring changes -------------------------------------------------------------------------

    async def restore(self, outcome: Entry | None) -> None:
        """Applies the change sets up to a replayed outcome, or with None those before all waits."""
        while self._before_waits and (not outcome or self._before_waits[0].number < outcome.number):
            await self._restore(self._before_waits.pop(0).change_set_ids)
        if outcome and outcome.kind == STEP:
            await self._restore(outcome.change_set_ids)

    async def note_starting_point(self) -> None:
        """Records the files that the block has created before its first step."""
        await self._restore([])

    async def _restore(self, change_set_ids: Sequence[str]) -> None:
        """Records the starting point if this is the first step, and applies change sets."""
        if self.has_starting_point and not change_set_ids:
            return
        journal = self._run.journal
        creates_folders = STEP_KEY in journal.may_be_missing
        async with self._lock:
            if not self.has_starting_point:
                await self._folder.scan(lambda folder: folder.set_baseline(folder.scan()))
                self.has_starting_point = True
            with self._folder.failing_the_run("The files of the workspace cannot be restored"):
                for change_set in journal.change_sets_for(change_set_ids, self._applied):
                    data = await self._run.backend.load_blob(change_set["data"].encode())
                    changes = await self._folder.in_thread(load_changes, data)
                    apply = partial(
                        self._folder.files.apply, changes, creates_folders=creates_folders
                    )
                    self._note_applied(change_set)
                    await asyncio.shield(self._folder.in_thread(apply))


def _stored_before_waits(run: DurableRun) -> list[Entry]:
    return [one for one in run.journal.outcomes.values() if one.id.startswith(f"{_WAIT_KEY}#")]


def _too_large(subject: str, sizes: dict[str, int], limit: str) -> PayloadTooLarge:
    size = sum(sizes.values())
    return PayloadTooLarge(
        f"{subject} have {size:,} bytes, which is too much. {limit}. The largest part is "
        f"{largest_path(sizes)!r}. Create it before the block's first step, or name it in "
        "ctx.workspace(exclude=[...]).",
        code="files-too-large",
        size=size,
    )
