"""Turns of tenants, compared with a model.

In the model, the tenant with the lowest pass is next, and a turn adds 1 / weight to its pass. It
has no heaps, pages or batches. A second check follows from that: for any two tenants that waited
all the time, the number of turns divided by the weight differs by little more than one.
"""

from __future__ import annotations

import secrets
from collections import deque
from dataclasses import dataclass, field

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from coordq.engine.sync_engine import open_engine
from coordq.work.tasks.tenants import calls
from tests.forms import by_form
from tests.work.shard_client import ShardClient, task_requests

pytestmark = pytest.mark.integration

NAMES = ("a", "b", "c", "d", "Z")
WEIGHTS = (0.001, 0.1, 0.3, 1.0, 1.5, 3.0, 7.0, 1000.0)
names = st.sampled_from(NAMES)


@dataclass(slots=True)
class WaitingTenant:
    """A tenant with waiting tasks."""

    travelled: float
    """Its pass."""
    ids: deque[str] = field(default_factory=deque)
    since: dict[str, tuple[float, float]] = field(default_factory=dict)
    """For each other that waits: turns by weight that it and this one had since both wait."""


class TurnsMachine(RuleBasedStateMachine):
    """A ready list of tenants, and checks after every step."""

    url = ""

    def __init__(self) -> None:
        super().__init__()
        self.engine = open_engine(self.url, namespace=f"f-{secrets.token_hex(6)}")
        self.shard = ShardClient(self.engine)
        self.weights = dict.fromkeys(NAMES, 1.0)
        self.line: dict[str, WaitingTenant] = {}

    def _first(self) -> str:
        """The next tenant: by pass, then by name."""
        return min(self.line, key=lambda name: (self.line[name].travelled, name))

    @rule(name=names, amount=st.integers(1, 12))
    def enqueue(self, name: str, amount: int) -> None:
        """Enqueue some tasks of one tenant."""
        orders = task_requests(amount, tenant=name)
        self.shard.enqueue_requests(orders)
        if name not in self.line:
            first = self.line[self._first()].travelled if self.line else 0.0
            self.line[name] = WaitingTenant(first + 1 / self.weights[name])
            for other in self.line:
                self.line[name].since[other] = self.line[other].since[name] = (0.0, 0.0)
        self.line[name].ids.extend(each.id for each in orders)

    @rule(want=st.integers(1, 30))
    def claim(self, want: int) -> None:
        """Claim several tasks in one call."""
        got = [each.id for each in self.shard.claim(want).claims]

        assert got == self._granted(want)

    def _granted(self, want: int) -> list[str]:
        ids: list[str] = []
        while len(ids) < want and self.line:
            name = self._first()
            one = self.line[name]
            ids.append(one.ids.popleft())
            one.travelled += 1 / self.weights[name]
            self._count(name)
            if not one.ids:
                del self.line[name]
                for other in self.line.values():
                    other.since.pop(name, None)
        return ids

    def _count(self, name: str) -> None:
        for other, (mine, theirs) in self.line[name].since.items():
            if other != name:
                more = mine + 1 / self.weights[name]
                self.line[name].since[other] = (more, theirs)
                self.line[other].since[name] = (theirs, more)

    @rule(name=names, weight=st.sampled_from(WEIGHTS))
    def weigh(self, name: str, weight: float) -> None:
        """Change the weight of a tenant, whether it has tasks or not."""
        self.shard.run(calls.set_tenant_weight(0, name, weight))
        factor = (1 / weight) / (1 / self.weights[name])
        self.weights[name] = weight
        if name in self.line:
            first = self.line[self._first()].travelled
            one = self.line[name]
            one.travelled = first + (one.travelled - first) * factor
            for other in self.line:  # turns at the old weight do not count for the new one
                one.since[other] = self.line[other].since[name] = (0.0, 0.0)

    @invariant()
    def turns_are_as_they_should_be(self) -> None:
        """The passes in Redis are those of the model."""
        key = self.shard.key("fair:default:2job~")
        flat = self.shard.execute("ZRANGE", key, 0, -1, "WITHSCORES")
        booked = {flat[at].decode(): float(flat[at + 1]) for at in range(0, len(flat), 2)}
        assert booked == {name: one.travelled for name, one in self.line.items()}

    @invariant()
    def nobody_has_more_than_its_share(self) -> None:
        """Two tenants that wait together differ by at most one turn of each."""
        for name, one in self.line.items():
            for other, (mine, theirs) in one.since.items():
                bound = 2 * (1 / self.weights[name] + 1 / self.weights[other]) + 1e-6
                assert abs(mine - theirs) <= bound, (name, other)

    def teardown(self) -> None:
        """Audit the whole shard."""
        self.shard.audit()
        self.engine.close()


@pytest.mark.has_long_form
def test_turns_agree_with_the_model(redis_url: str) -> None:
    """For any order of arrivals, ends and new weights."""
    machine = type("Judged", (TurnsMachine,), {"url": redis_url})

    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=by_form(short=30, long=100),
            stateful_step_count=30,
            deadline=None,
            derandomize=True,
            suppress_health_check=list(HealthCheck),
        ),
    )
