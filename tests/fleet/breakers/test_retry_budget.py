"""Retry budgets and bulkheads."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.errors import BulkheadFull
from coordq.fleet.breakers.bulkhead import AsyncBulkhead, Bulkhead
from coordq.fleet.breakers.guard import RETRIES_MIN, RETRY_SHARE, WINDOW_S, RetryBudget
from tests.waiting import wait_until

STEPS = st.lists(st.tuples(st.floats(0, 3), st.sampled_from(["call", "fail"])), max_size=200)


@given(STEPS)
def test_retries_are_at_most_a_share_of_calls(steps: list[tuple[float, str]]) -> None:
    """In any ten seconds; a minimum allows retries of rare calls."""
    budget, now = RetryBudget(), 1000.0
    called: list[float] = []
    retried: list[float] = []
    for pause, what in steps:
        now += pause
        if what == "call":
            budget.count_call(now)
            called.append(now)
        elif budget.may_retry(now):
            retried.append(now)
            # counts are per second, so the oldest are between nine and ten seconds old
            recent = sum(at > now - WINDOW_S for at in called)
            lately = sum(at > now - WINDOW_S + 1 for at in retried)
            assert lately <= max(RETRIES_MIN, RETRY_SHARE * recent)


def test_a_used_budget_grows_again() -> None:
    """With calls, and with time."""
    budget = RetryBudget()
    for _ in range(20):
        budget.count_call(0)
    assert [budget.may_retry(0) for _ in range(5)] == [True] * 4 + [False]

    for _ in range(5):
        budget.count_call(1)
    assert budget.may_retry(1)
    assert not budget.may_retry(1)

    assert budget.may_retry(30)


# -- bulkheads -------------------------------------------------------------------------------------


def test_a_bulkhead_limits_concurrent_calls() -> None:
    """The next caller gets an error at once."""
    bulkhead = Bulkhead("api")
    bulkhead.acquire(2, 0)
    bulkhead.acquire(2, 0)

    with pytest.raises(BulkheadFull, match="2 calls to it are in progress") as caught:
        bulkhead.acquire(2, 0)

    assert (caught.value.subject, caught.value.concurrency) == ("api", 2)
    bulkhead.release()
    bulkhead.acquire(2, 0)
    assert bulkhead.active == 2


def test_waiting_callers_are_admitted_in_order() -> None:
    """Never more than the limit at once."""
    bulkhead, seen, go = Bulkhead("api"), list[int](), Event()

    def work(_: int) -> None:
        bulkhead.acquire(3, 60)
        seen.append(bulkhead.active)
        go.wait(60)
        bulkhead.release()

    with ThreadPoolExecutor(12) as pool:
        done = pool.map(work, range(12))
        wait_until(lambda: bulkhead.active == 3)
        go.set()
        list(done)

    assert (len(seen), bulkhead.active) == (12, 0)
    assert max(seen) <= 3


def test_a_waiting_caller_times_out() -> None:
    """And leaves the queue."""
    bulkhead = Bulkhead("api")
    bulkhead.acquire(1, 0)

    with pytest.raises(BulkheadFull, match=r"for 10ms"):
        bulkhead.acquire(1, 0.01)

    bulkhead.release()
    bulkhead.acquire(1, 0)


def test_the_async_bulkhead_admits_in_order() -> None:
    """Never more than the limit at once."""

    async def main() -> tuple[int, list[int]]:
        bulkhead, most, order = AsyncBulkhead("api"), 0, []

        async def work(number: int) -> None:
            nonlocal most
            await bulkhead.acquire(3, 60)
            most = max(most, bulkhead.active)
            order.append(number)
            await asyncio.sleep(0)
            bulkhead.release()

        await asyncio.gather(*(work(number) for number in range(12)))
        with pytest.raises(BulkheadFull):
            await asyncio.gather(*(bulkhead.acquire(3, 0) for _ in range(4)))
        return most, order

    assert asyncio.run(main()) == (3, list(range(12)))


def test_a_cancelled_caller_takes_no_place() -> None:
    """Also when it is admitted at that moment."""

    async def main() -> int:
        bulkhead = AsyncBulkhead("api")
        await bulkhead.acquire(1, 0)
        waiting = [asyncio.create_task(bulkhead.acquire(1, 60)) for _ in range(3)]
        await asyncio.sleep(0)
        waiting[0].cancel()  # it waits
        bulkhead.release()  # the next one has the place
        waiting[1].cancel()  # and does not take it
        await asyncio.gather(*waiting, return_exceptions=True)
        assert [each.cancelled() for each in waiting] == [True, True, False]
        bulkhead.release()
        return bulkhead.active

    assert asyncio.run(main()) == 0


def test_a_waiting_caller_times_out_on_a_loop() -> None:
    """The next one is admitted."""

    async def main() -> int:
        bulkhead = AsyncBulkhead("api")
        await bulkhead.acquire(1, 0)
        with pytest.raises(BulkheadFull):
            await bulkhead.acquire(1, 0.01)
        bulkhead.release()
        await bulkhead.acquire(1, 0)
        return bulkhead.active

    assert asyncio.run(main()) == 1
