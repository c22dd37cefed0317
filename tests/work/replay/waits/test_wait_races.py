"""Two clients change a waiting task at the same time: one is first, and the task wakes once.

In each round several clients act at once, on connections of their own. Whoever is first, the task
continues with the result of the first one, and nothing is left that could wake it again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from threading import Barrier
from typing import Any

import pytest

from coordq.engine.sync_engine import Engine, open_engine
from coordq.errors import Conflict
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import FinishResult, TaskOutcome
from tests.work.replay.waits.wait_helpers import (
    resolve,
    send_signal_page,
    suspend,
    suspend_outcome,
    suspended_task,
    wait,
    wait_result,
)
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

ROUNDS = 20
Action = Callable[[ShardClient], Any]
AtOnce = Callable[..., list[Any]]


@pytest.fixture
def at_once(redis_url: str, engine: Engine) -> Iterator[AtOnce]:
    """Runs functions in as many clients at the same time. Returns their results."""
    with ExitStack() as stack:
        clients = [
            ShardClient(stack.enter_context(open_engine(redis_url, namespace=engine.namespace)))
            for _ in range(4)
        ]
        pool = stack.enter_context(ThreadPoolExecutor(len(clients)))

        def run(*actions: Action) -> list[Any]:
            barrier = Barrier(len(actions))

            def act(shard: ShardClient, action: Action) -> Any:
                barrier.wait(timeout=30)
                return action(shard)

            return list(pool.map(act, clients, actions))

        yield run


def refused(action: Action) -> Action:
    """Whether the call came too late."""

    def act(shard: ShardClient) -> bool:
        try:
            action(shard)
        except Conflict:
            return True
        return False

    return act


def finish_and_wait(shard: ShardClient, held: Claim) -> FinishResult:
    """Send two outcomes of one run; the first one counts."""
    done = TaskOutcome("succeeded", held.id, held.fence, b"1")
    return shard.finish(done, suspend_outcome(held, wait("approval")))


def test_an_approval_and_a_timeout(shard: ShardClient, at_once: AtOnce) -> None:
    """The person either is in time, or gets an error."""
    for _ in range(ROUNDS):
        held = suspended_task(shard, wait("approval"), timeout_ms=60_000)
        shard.make_due(f"z{held.id}")

        late, _promoted = at_once(refused(partial(resolve, task_id=held.id)), ShardClient.promote)

        assert wait_result(shard, held.id).get("error") == ("timeout" if late else None)
        assert shard.event_kinds(held.id).count("resumed") == 1
        shard.finish_one(shard.claim_only(served=("waiter",)))


def test_an_approval_and_a_rejection(shard: ShardClient, at_once: AtOnce) -> None:
    """Four people answer, and one of them counts."""
    for _ in range(ROUNDS):
        held = suspended_task(shard, wait("approval"))
        yes = refused(partial(resolve, task_id=held.id))
        no = refused(partial(resolve, task_id=held.id, approved=False))

        late = at_once(yes, no, yes, no)

        assert late.count(False) == 1
        assert wait_result(shard, held.id).get("error") == (
            None if late.index(False) % 2 == 0 else "rejected"
        )
        shard.finish_one(shard.claim_only(served=("waiter",)))


@pytest.mark.parametrize("ttl", [0, 60])
def test_a_signal_and_the_start_of_the_wait(
    shard: ShardClient, at_once: AtOnce, ttl: float
) -> None:
    """A kept signal always arrives; another one may have come too early."""
    for number in range(ROUNDS):
        name = f"go{number}"
        held = shard.claim_by_id(shard.enqueue("waiter"))

        status, heard = at_once(
            partial(suspend, held=held, what=wait("signal", name=name)),
            partial(send_signal_page, name=name, value=1, ttl=ttl, nonce=name),
        )

        assert status == "ok"
        woken = ttl > 0 or heard.woken == 1
        assert shard.state(held.id) == ("ready" if woken else "suspended")
        if not woken:
            assert send_signal_page(shard, name, 2, nonce=f"{name} again").woken == 1
        shard.finish_one(shard.claim_only(served=("waiter",)))


def test_two_signals_wake_each_task_once(shard: ShardClient, at_once: AtOnce) -> None:
    """The task receives one of them, and the other finds none."""
    for number in range(ROUNDS):
        held = [suspended_task(shard, wait("signal", name="go")) for _ in range(3)]

        heard = at_once(
            *(partial(send_signal_page, name="go", nonce=f"{number}.{n}") for n in range(3))
        )

        assert sum(each.woken for each in heard) == len(held)
        for claim in shard.claim(3, served=("waiter",)).claims:
            assert shard.event_kinds(claim.id).count("resumed") == 1
            shard.finish_one(claim)


def test_the_start_of_a_wait_and_the_end_of_the_last_child(
    shard: ShardClient, at_once: AtOnce
) -> None:
    """The end is neither missed nor counted twice."""
    for _ in range(ROUNDS):
        children = [shard.claim_by_id(shard.enqueue("child")) for _ in range(3)]
        held = shard.claim_by_id(shard.enqueue("waiter"))
        what = wait("tasks", ids=tuple(one.id for one in children))

        at_once(
            partial(suspend, held=held, what=what),
            *(partial(ShardClient.finish_one, held=child) for child in children),
        )

        assert (shard.state(held.id), wait_result(shard, held.id)) == ("ready", None)
        shard.finish_one(shard.claim_only(served=("waiter",)))


def test_tasks_that_start_to_wait_for_each_other(shard: ShardClient, at_once: AtOnce) -> None:
    """One of them closes the cycle and fails, which wakes the others one by one."""
    for _ in range(ROUNDS):
        held = [shard.claim_by_id(shard.enqueue("waiter")) for _ in range(3)]
        around = [*held[1:], held[0]]

        verdicts = at_once(
            *(
                partial(suspend, held=claim, what=wait("tasks", ids=(other.id,)))
                for claim, other in zip(held, around, strict=True)
            )
        )

        assert Counter(verdicts) == {"ok": 2, "dependency-cycle": 1}
        for _ in range(2):
            shard.finish_one(shard.claim_only(served=("waiter",)))
        assert Counter(shard.state(one.id) for one in held) == {"succeeded": 2, "failed": 1}


def test_a_cancel_and_all_other_events(shard: ShardClient, at_once: AtOnce) -> None:
    """The task ends, or wakes and ends then, but never both."""
    for _ in range(ROUNDS):
        child = shard.claim_by_id(shard.enqueue("child"))
        held = suspended_task(shard, wait("tasks", ids=(child.id,)), timeout_ms=60_000)
        shard.make_due(f"z{held.id}")

        at_once(
            partial(ShardClient.cancel, task_id=held.id),
            partial(ShardClient.finish_one, held=child),
            ShardClient.promote,
        )

        assert shard.state(held.id) == "cancelled"
        assert shard.event_kinds(held.id).count("resumed") <= 1
        assert shard.claim(served=("waiter",)).claims == ()


def test_a_lost_claim_and_its_successor(shard: ShardClient, at_once: AtOnce) -> None:
    """A worker that was declared dead suspends the task while another one runs it."""
    for _ in range(ROUNDS):
        lost = shard.claim_by_id(shard.enqueue("waiter"))
        shard.expire_leases(lost)
        shard.reclaim_expired()
        heir = shard.claim_only(served=("waiter",))

        status, done = at_once(
            partial(suspend, held=lost, what=wait("approval")),
            partial(finish_and_wait, held=heir),
        )

        assert status == "stale"
        assert done.statuses == ("ok", "duplicate")
        assert shard.state(heir.id) == "succeeded"
