# Generated from ../claimed_item.py by scripts/generate: do not edit.
"""The claim that `plan.claim` returns."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from coordq.coordination.plans.tasks.model import CLAIM_TASK
from coordq.errors import ClientClosed, NotFound
from coordq.work.claims._sync.api import ClaimedTask
from coordq.work.claims.model import HeldClaim
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.model import TaskState

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.plans._sync.plan import Plan


class ClaimedItem(ClaimedTask):
    """The claim of a plan's item."""

    def __init__(self, client: Client, held: HeldClaim, plan: Plan) -> None:
        super().__init__(client, held)
        self._plan = plan

    def predecessor(self) -> dict[str, Any]:
        """Returns what earlier claims of this round, and the previous round, have left."""
        facts = super().predecessor()
        item = self._plan.get(self.args["item"])
        if item is None or item.round == 1:
            return facts
        earlier = self._read_round(item.earlier_task_id) if item.earlier_task_id else None
        return facts | _without_empty(round=item.round, reason=item.reason, earlier=earlier)

    def _read_round(self, task_id: str) -> dict[str, Any]:
        with suppress(NotFound):  # The task has expired.
            task = self._client.tasks.get(task_id)
            # The task of a worker may have secrets, or a name that the claimant may not read.
            if task.name == CLAIM_TASK:
                progress = self._client.tasks.progress(task_id) or {}
                return _without_empty(
                    task_id=task_id,
                    agent=task.worker,
                    note=progress.get("message"),
                    result=task.result,
                    error=(task.error or {}).get("message"),
                )
        return {"task_id": task_id}

    def _end(
        self, outcome: TaskOutcome, cost: float | None, leads_to: Collection[TaskState]
    ) -> None:
        # An edit that sends work back must arrive first, or the next item could start meanwhile.
        if self._plan.unsent and not self._plan._replica.only_follows_tasks:  # noqa: SLF001
            with suppress(ClientClosed, NotFound):
                self._plan.sync()
        super()._end(outcome, cost, leads_to)


def _without_empty(**facts: Any) -> dict[str, Any]:
    return {name: value for name, value in facts.items() if value not in (None, "")}
