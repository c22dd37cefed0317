"""Tests that ask for `coordq_client` in a suite whose other tests run their tasks at once."""

from collections.abc import Iterator

import pytest

from coordq import Agent, Client
from coordq.testing import InlineRunner

agent = Agent("fixtures")


@agent.task
def nothing() -> None:
    pass


@pytest.fixture(scope="class")
def outer_runner() -> Iterator[None]:
    with InlineRunner():
        yield


def test_eager_before() -> None:
    assert nothing.delay().describe().state == "succeeded"


def test_the_task_waits_for_a_worker(coordq_client: Client) -> None:
    assert coordq_client.tasks.get(nothing.delay().id).state == "ready"


def test_eager_afterwards() -> None:
    assert nothing.delay().describe().state == "succeeded"


@pytest.mark.usefixtures("outer_runner")
def test_it_also_waits_inside_an_outer_runner(coordq_client: Client) -> None:
    assert coordq_client.tasks.get(nothing.delay().id).state == "ready"


@pytest.fixture
def own_runner() -> Iterator[None]:
    with InlineRunner():
        yield


@pytest.mark.usefixtures("monkeypatch", "own_runner")  # the runner ends first
def test_it_waits_inside_a_runner_of_the_same_test(coordq_client: Client) -> None:
    assert coordq_client.tasks.get(nothing.delay().id).state == "ready"


def test_eager_after_that_runner() -> None:
    assert nothing.delay().describe().state == "succeeded"
