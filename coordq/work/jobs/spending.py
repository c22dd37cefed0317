"""What one run of a task or listener has spent, as it is reported to the bills."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from coordq.base.json_fields import dump_json
from coordq.engine.call import Call
from coordq.work.tasks.calls.budgets import Budget, update_budget
from coordq.work.tasks.origin import job_of

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim
    from coordq.work.tasks.calls.claim import ClaimLike

MODEL_NAME_MAX: Final = 200
MODELS_MAX: Final = 50
"""How many models a run tells apart. Each report names them all."""
OTHER: Final = "(other)"


class Amount(NamedTuple):
    """A cost in the unit of budgets, and the tokens that it paid for."""

    cost: float = 0.0
    tokens: float = 0.0


ByModel = Mapping[str, Amount]


@dataclass(eq=False, slots=True)
class RunSpending:
    """The running totals of one run. See lua/limits/lib/run_totals.lua."""

    job: str
    tenant: str
    agent: str
    name: str
    plan_tasks: tuple[str, ...] = ()
    """The plan items for which the run works; see `TaskSpec.plan_tasks`."""
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    totals: ByModel = field(default_factory=dict)
    """It is replaced and never changed, so that other threads can read it."""
    confirmed: ByModel = field(default_factory=dict)
    """The totals that Redis has confirmed for the bills and all budgets."""
    is_checked: bool = False
    """Whether a listener has asked its budgets before a paid call, as the adapters do."""

    @classmethod
    def of(cls, claim: CurrentClaim, agent: str) -> RunSpending:
        """Returns the totals of a run that has spent nothing yet."""
        return cls(job_of(claim), claim.spec.tenant, agent, claim.name, claim.spec.plan_tasks)

    def add(self, model: str, amount: Amount) -> None:
        """Adds what a call has cost."""
        if model not in self.totals and len(self.totals) >= MODELS_MAX:
            model = OTHER
        before = self.totals.get(model, Amount())
        total = Amount(before.cost + amount.cost, before.tokens + amount.tokens)
        self.totals = {**self.totals, model: total}

    def report(self, totals: ByModel) -> str:
        """Encodes the totals for `bill_run` in lua/jobs/lib/bills.lua."""
        lines = []
        for model, total in totals.items():
            group = dump_json([self.agent, self.name, model]).decode()
            lines.append([group, *total, *self.confirmed.get(model, Amount())])
        report = {"run": self.id, "job": self.job, "tenant": self.tenant, "totals": lines}
        if self.plan_tasks:
            report |= {"plan_tasks": ",".join(self.plan_tasks), "agent": self.agent}
        return dump_json(report).decode()

    def charge_listener(self, owner: str, totals: ByModel) -> Call[Budget | None]:
        """Charges a listener's totals to the budget of task `owner`, and reads that budget."""
        return update_budget(owner, f"@{self.id}", cost_of(totals), cost_of(self.confirmed))


type OnSpend = Callable[[ClaimLike, float, float, RunSpending], None]
"""Gets a run's totals for its budgets, its limits and its bills."""


def cost_of(totals: ByModel) -> float:
    """Returns the cost of all models together."""
    return sum(total.cost for total in totals.values())
