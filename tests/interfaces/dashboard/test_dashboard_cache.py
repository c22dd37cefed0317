"""Open tabs share their reads, so that Redis does not pay for each of them."""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count

import pytest

import coordq
from coordq.interfaces.dashboard.cache import PENDING_MAX, ReadCache
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.servers import Server
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

HOUR_S = 3600
UPDATE_S = 2
"""A tab asks again so long after its last answer."""


def commands(server: Server) -> int:
    return int(re.findall(rb"total_commands_processed:(\d+)", server.ask("INFO", "stats"))[0])


@pytest.mark.long
def test_fifty_tabs_cost_at_most_twice_as_much_as_one(
    new_server: Callable[..., Server], new_dashboard: NewDashboard
) -> None:
    """Two dashboards are watched for the same time, so the speed of the machine does not count."""
    servers = [new_server(), new_server()]
    for server in servers:
        with coordq.connect(server.url) as client:
            client.tasks.enqueue("job")
    lonely, popular = (new_dashboard(url=server.url) for server in servers)
    cookies = {one: one.cookie() for one in (lonely, popular)}
    for dashboard, cookie in cookies.items():
        dashboard.content("/?range=day", cookie)  # connects, and loads the scripts
    before, done = [commands(server) for server in servers], threading.Event()

    def watch(number: int) -> None:
        pause_s = UPDATE_S * number / 50
        while not done.wait(pause_s):
            popular.content("/", cookies[popular])
            pause_s = UPDATE_S

    with ThreadPoolExecutor(50) as threads:
        tabs = threads.map(watch, range(50))
        try:
            for pause_s in (0, UPDATE_S, UPDATE_S, UPDATE_S):
                time.sleep(pause_s)
                lonely.content("/", cookies[lonely])
        finally:
            done.set()
        list(tabs)

    one, fifty = (commands(server) - was for server, was in zip(servers, before, strict=True))
    assert 20 < fifty <= 2 * one


def test_a_read_runs_once_for_all_who_wait() -> None:
    """It does not expire while it runs, and other keys do not wait for it."""
    cache, may_end = ReadCache(), threading.Event()

    with ThreadPoolExecutor(2) as threads:
        first = cache.get("a", may_end.wait, 0, threads)
        second = cache.get("a", lambda: False, 0, threads)
        other = cache.get("b", lambda: "b", 0).result()
        may_end.set()

    assert (first.result(), second.result(), other) == (True, True, "b")


def test_an_outcome_is_kept_until_it_expires_or_is_cleared() -> None:
    """After an action, the page must show its effect."""
    cache, read = ReadCache(), count().__next__

    assert [cache.get("a", read, HOUR_S).result() for _ in range(2)] == [0, 0]
    cache.clear()
    assert cache.get("a", read, 0).result() == 1
    assert wait_until(lambda: cache.get("a", read, 0).result() > 1)


def test_a_read_from_before_an_action_is_not_kept() -> None:
    """It may end after the action, and still show the earlier state."""
    cache, may_end = ReadCache(), threading.Event()

    with ThreadPoolExecutor(1) as threads:
        cache.get("a", may_end.wait, HOUR_S, threads)
        cache.clear()
        may_end.set()

    assert cache.get("a", lambda: "new", HOUR_S).result() == "new"


def test_an_error_is_shared_too() -> None:
    """Otherwise each tab would try by itself while Redis is in trouble."""
    cache = ReadCache()
    cache.get("a", lambda: int("x"), HOUR_S)

    with pytest.raises(ValueError, match="'x'"):
        cache.get("a", lambda: 1, HOUR_S).result()


def test_a_flood_of_addresses_does_not_pile_up() -> None:
    """Reads beyond the limit are not begun, and can be asked for again."""
    cache, may_end = ReadCache(), threading.Event()

    with ThreadPoolExecutor(1) as threads:
        reads = [cache.get(at, may_end.wait, HOUR_S, threads) for at in range(2 * PENDING_MAX)]
        may_end.set()
    with ThreadPoolExecutor(1) as threads:
        again = cache.get(PENDING_MAX, lambda: "read", HOUR_S, threads)

    assert sum(read.done() for read in reads) == PENDING_MAX
    assert again.result(0) == "read"
