"""Checks whether code matches a journal without running anything new, for `coordq check-replay`.

`HandlerOrder` detects mismatches, as in any replay. A *dry* replay differs in two ways:

- Unanswered waits count as journal entries, since they will become entries once they are answered.
- The replay stops where the earlier runs stopped. The last outcome is not even delivered, because
  the code after it may never have run. That code could, for example, make a payment that was just
  approved.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn

from coordq.engine.dry_run import DryRun
from coordq.work.journal.model import CANCELLED, Entry, describe_call
from coordq.work.replay.identity import running_task
from coordq.work.tasks.control_exceptions import Suspended

if TYPE_CHECKING:
    from coordq.work.replay.run import DurableRun
    from coordq.work.replay.scope import DurableCall


class DryReplay(DryRun):
    """A replay that only checks one task's journal against the code, and runs nothing new.

    Args:
        open_waits: An entry without an outcome for each wait that has not been answered.
    """

    run: DurableRun
    """The run being replayed. `DurableRun.__init__` sets this attribute."""

    def __init__(self, open_waits: Sequence[Entry], *, has_redis: bool) -> None:
        super().__init__(has_redis=has_redis)
        self.open_waits = open_waits
        self.runs_to_end = False
        """Whether the handler also gets the last outcome. A rehearsal knows that this is safe."""
        self.is_complete = False
        """Whether the replay reached the end of the journal."""
        self.mismatch = ""
        """A description of how the code differs from the journal, or "" if it matches."""
        self.misses_open_wait = False
        """Whether the replay failed because the code never reaches the task's current wait."""
        self.obstacle = ""
        """Why a worker's replay might differ from this check, or "" if no reason is known."""
        self.unfinished_step = ""
        """The unfinished step at which the check ended, if it has nested calls in the journal.

        Those calls are not checked, because the step's function would have to run to repeat them.
        """
        self.new_proposal = ""
        """An approval that would be requested again because its proposal has changed."""
        self.workspace_mismatch = ""
        """How the workspace's path differs here, which may be the cause of a mismatch."""

    def note_refusal(self, operation: str) -> None:
        """Records that the dry replay rejected an operation that a worker would have allowed."""
        self._note_obstacle(f"{operation} outside steps was refused")

    def note_mismatch(self, problem: str, *, is_of_open_wait: bool = False) -> None:
        """Records a mismatch between code and journal, unless one is already recorded.

        This also works after the run has ended, because a slow thread of the handler may still
        reach a call that does not match.
        """
        self.obstacle = self.obstacle or self.workspace_mismatch
        if not self.mismatch:
            self.mismatch = problem
            self.misses_open_wait = is_of_open_wait

    def note_new_proposal(self, approval: DurableCall) -> None:
        """Records that an approval would be requested again, because its proposal has changed.

        Does nothing if the task is already waiting for an answer to the new proposal.
        """
        if all(wait.call != approval.name for wait in self.open_waits):
            self.new_proposal = describe_call(approval.name)

    def _note_obstacle(self, obstacle: str) -> None:
        # Ignore problems after the run has ended. They come from `finally` blocks or hooks, and
        # cannot affect the result of the check.
        if self.run.ended_by is None:
            self.obstacle = self.obstacle or obstacle

    async def end_at(self, call: DurableCall) -> NoReturn:
        """Ends the dry replay at a call that has no stored outcome, without running that call."""
        if self.run.order.has_inner_calls(call):
            self.unfinished_step = describe_call(call.name)
        if not self.skipped_tasks.isdisjoint(getattr(call, "task_ids", ())):
            self._note_obstacle("The handler waits for a task that it has enqueued outside steps")
        await self.run.order.catch_up(call)
        await self._end()

    async def after_outcome(self) -> None:
        """Ends the dry replay if the outcome just read was the last required journal entry.

        The handler then never receives that outcome.
        """
        if self.run.order.first_unread() is None and not self.runs_to_end:
            await self._end()

    def after_checkpoint_was_read(self) -> None:
        """Ends the dry replay if the checkpoint lets the handler skip all remaining entries."""
        scope = self.run.scope
        is_at_end = self.run.order.first_unread() is None and not scope.open_calls
        if is_at_end and not self.runs_to_end:
            raise self._close()

    async def _end(self) -> NoReturn:
        scope = self.run.scope

        def are_all_replayed() -> bool:
            stored = [call.stored for call in scope.open_calls if call.stored is not None]
            return scope.is_closed or all(entry.status == CANCELLED for entry in stored)

        # Let parallel steps finish replaying before the check ends. One of them may still reveal a
        # mismatch, if its stored result does not match its return type.
        await scope.wait_until(are_all_replayed)
        self._close()
        branch = running_task()
        if branch is not None and branch is not self.run.main_task:
            # Retrieve the exception, or asyncio would log it as never retrieved.
            branch.add_done_callback(lambda task: task.cancelled() or task.exception())
        raise await scope.unwind()

    def _close(self) -> Suspended:
        end = Suspended("check", "replay")
        if not self.run.scope.is_closed and not self.run.is_stopped:
            self.is_complete = True
        self.run.scope.close_for(end)
        return end
