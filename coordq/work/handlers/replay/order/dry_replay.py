"""Ends a replay as soon as it is known whether the code fits, for `coordq check-replay`.

`HandlerOrder` decides that, as in any replay. A *dry* replay differs in two ways:

- Open waits count as entries, since they will be entries once they are answered.
- It ends where the earlier runs have ended. The handler does not even get its last outcome, since
  the code after that may never have run: it could be the payment that an approval has just allowed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NoReturn

from coordq.engine.dry_run import DryRun
from coordq.work.handlers.replay.identity import running_task
from coordq.work.tasks.control_exceptions import Suspended
from coordq.work.tasks.journal.model import CANCELLED, Entry, describe_call

if TYPE_CHECKING:
    from coordq.work.handlers.replay.run import DurableRun
    from coordq.work.handlers.replay.scope import DurableCall


class DryReplay(DryRun):
    """The dry replay of one task, and what it has found.

    Args:
        open_waits: An entry without an outcome for each wait that has not been answered.
    """

    run: DurableRun
    """Each `DurableRun` of the claim sets it."""

    def __init__(self, open_waits: Sequence[Entry], *, has_redis: bool) -> None:
        super().__init__(has_redis=has_redis)
        self.open_waits = open_waits
        self.is_complete = False
        """Whether it has ended because nothing was left to ask for."""
        self.mismatch = ""
        """What does not fit, if anything."""
        self.misses_open_wait = False
        """Whether the mismatch is that the handler has not asked for an open wait."""
        self.obstacle = ""
        """Why a real replay may go another way, if so."""
        self.unfinished_step = ""
        """A step whose inner calls were not replayed, because it would have had to run."""
        self.new_proposal = ""
        """An approval that would be asked for again."""

    def note_refusal(self, operation: str) -> None:
        """Notes that the handler has got an error that it would not get in a worker."""
        self._note_obstacle(f"{operation} outside steps was refused")

    def note_mismatch(self, problem: str, *, is_of_open_wait: bool = False) -> None:
        """Notes why the task would be held. A thread may find that after another has ended all."""
        if not self.mismatch:
            self.mismatch = problem
            self.misses_open_wait = is_of_open_wait

    def note_new_proposal(self, approval: DurableCall) -> None:
        """Notes that an approval replaces another one, unless an earlier run has asked for it."""
        if all(wait.call != approval.name for wait in self.open_waits):
            self.new_proposal = describe_call(approval.name)

    def _note_obstacle(self, obstacle: str) -> None:
        # What `finally` blocks and hooks do on the way out cannot change the path any more.
        if self.run.ended_by is None:
            self.obstacle = self.obstacle or obstacle

    async def end_at(self, call: DurableCall) -> NoReturn:
        """Ends the run in place of starting a call that has no outcome."""
        if self.run.order.has_inner_calls(call):
            self.unfinished_step = describe_call(call.name)
        if not self.skipped_tasks.isdisjoint(getattr(call, "task_ids", ())):
            self._note_obstacle("The handler waits for a task that it has enqueued outside steps")
        await self.run.order.catch_up(call)
        await self._end()

    async def after_outcome(self) -> None:
        """Ends the run in place of giving the handler an outcome that leads to no further entry."""
        if self.run.order.first_unread() is None:
            await self._end()

    def after_checkpoint_was_read(self) -> None:
        """Ends the run if the handler may now skip all that is left."""
        scope = self.run.scope
        if self.run.order.first_unread() is None and not scope.open_calls:
            raise self._close()

    async def _end(self) -> NoReturn:
        scope = self.run.scope

        def are_all_replayed() -> bool:
            stored = [call.stored for call in scope.open_calls if call.stored is not None]
            return scope.is_closed or all(entry.status == CANCELLED for entry in stored)

        await scope.wait_until(are_all_replayed)  # a parallel result may yet not fit its type
        self._close()
        branch = running_task()
        if branch is not None and branch is not self.run.main_task:
            # Otherwise asyncio would log the end as an error that nobody has awaited.
            branch.add_done_callback(lambda task: task.cancelled() or task.exception())
        raise await scope.unwind()

    def _close(self) -> Suspended:
        end = Suspended("check", "replay")
        if not self.run.scope.is_closed and not self.run.is_stopped:
            self.is_complete = True
        self.run.scope.close_for(end)
        return end
