"""Chapter 30. Circuit breakers.

When a service keeps failing, its breaker opens and refuses calls for a while. Then a few trial
calls test whether the service has recovered.
"""

from __future__ import annotations

import pytest

import coordq
from coordq import Client
from coordq.errors import BreakerOpen, BulkheadFull, TaskFailed
from tests.tutorial.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

AGENTS = """
from coordq import Agent

painter = Agent("painter", role="artist", breaker=True)
sculptor = Agent("sculptor", role="artist")


@painter.task(max_attempts=1)
async def paint(colour: str) -> str:
    if colour == "octarine":
        raise ValueError("there is no such paint")
    return f"a {colour} picture"


@sculptor.task
async def carve(shape: str) -> str:
    return shape
"""


class Unavailable(Exception):
    """The remote service is down."""


def ask_model(*, works: bool) -> str:
    """Simulates a call to a remote service that may be down."""
    if not works:
        raise Unavailable
    return "42"


def test_guard_protects_a_call(client: Client) -> None:
    """A breaker needs no setup: give `guard` a name for the service that you call."""
    with client.breakers.guard("model-a"):
        answer = ask_model(works=True)

    assert answer == "42"


def test_repeated_failures_open_the_breaker(client: Client) -> None:
    """It opens for 30 s after five failures, if they are at least half of a minute's calls."""
    for _ in range(5):
        with pytest.raises(Unavailable), client.breakers.guard("model-b"):
            ask_model(works=False)

    with pytest.raises(BreakerOpen) as caught, client.breakers.guard("model-b"):
        pytest.fail("it was called")

    assert 0 < caught.value.retry_after <= 30


def test_all_clients_share_a_breaker(client: Client, url: str) -> None:
    """A client reads the state from Redis before its first call, and caches it for a second."""
    with coordq.connect(url) as other:
        assert other.breakers.get("model-b").failures == 0, "opening resets the count"
        with pytest.raises(BreakerOpen), other.breakers.guard("model-b"):
            pytest.fail("it was called")

    assert client.breakers.states("model-a", "model-b")["model-b"] == "open"


def test_successful_trial_calls_close_the_breaker(client: Client) -> None:
    """After `recovery` seconds, all clients together may make `probes` trial calls."""
    client.breakers.set("model-c", failures=1, min_calls=1, recovery=0.1, probes=1)
    with pytest.raises(Unavailable), client.breakers.guard("model-c"):
        ask_model(works=False)

    def recovered() -> bool:
        try:
            with client.breakers.guard("model-c"):
                return ask_model(works=True) == "42"
        except BreakerOpen:
            return False

    wait_until(recovered)
    assert client.breakers.get("model-c").state == "closed"


def test_retries_have_a_budget(client: Client) -> None:
    """Retries add at most 20% more calls, or three in ten seconds, so failures do not cascade."""
    tries = iter([False, False, True])

    answer = client.breakers.call(
        "model-d", lambda: ask_model(works=next(tries)), retries=2, delay=0.01
    )

    assert answer == "42"


def test_a_bulkhead_limits_concurrent_calls(client: Client) -> None:
    """`concurrency` applies per process, so one slow service cannot occupy all of its threads."""
    with client.breakers.guard("model-e", concurrency=1):
        assert ask_model(works=True) == "42"
        with pytest.raises(BulkheadFull), client.breakers.guard("model-e", concurrency=1):
            pytest.fail("it was called")


def test_ignored_exceptions_do_not_open_the_breaker(client: Client) -> None:
    """`ignore` lists exceptions that are the fault of the caller, not of the service."""
    for _ in range(10):
        with pytest.raises(ValueError), client.breakers.guard("model-f", ignore=(ValueError,)):  # noqa: PT011 - a mistake
            raise ValueError

    assert client.breakers.states("model-f") == {"model-f": "closed"}


def test_an_agent_can_have_a_breaker(client: Client, worker: object) -> None:  # noqa: ARG001 - it must run
    """With `Agent(breaker=True)`, an agent that keeps failing is not recommended for a while."""
    wait_until(lambda: len(client.agents.find(role="artist")) == 2, what="both artists")
    for _ in range(5):
        with pytest.raises(TaskFailed):
            client.tasks.run("paint", {"colour": "octarine"}, wait_timeout=60)

    def recommended() -> list[str]:
        return [one.agent.name for one in client.agents.recommend(role="artist", limit=2)]

    wait_until(lambda: recommended() == ["sculptor"], what="the painter to be left out")
    assert client.breakers.get("agent:painter").state == "open"
    assert client.tasks.run("paint", {"colour": "red"}, wait_timeout=60) == "a red picture"


def test_an_operator_can_force_a_breaker_open(client: Client, shell: Shell) -> None:
    """`coordq fleet breaker` has `list`, `show`, `set`, `unset`, `open`, `close` and `reset`."""
    shell("fleet", "breaker", "open", "model-a", "--reason", "it is being moved")
    assert "open, forced" in shell("fleet", "breaker", "list")

    shell("fleet", "breaker", "reset", "model-a")

    assert client.breakers.get("model-a").state == "closed"


async def test_the_async_client_guards_calls(url: str) -> None:
    """`guard` takes the same arguments, and is used with `async with`."""
    async with (
        coordq.connect_async(url) as client,
        client.breakers.guard("model-g", concurrency=10),
    ):
        assert ask_model(works=True) == "42"
