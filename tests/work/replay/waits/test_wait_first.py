"""`ctx.wait_first` stores one winner, and withdraws the rest."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow, Suspended, SyncContext, Winner
from coordq.base.ids import new_id
from coordq.errors import Conflict, CoordqError, TaskCancelled, TaskFailed
from coordq.testing import FakeContext, InProcessWorker
from tests.work.replay.waits.wait_helpers import reach

agent = Agent("racer")


def describe(winner: Winner) -> list[Any]:
    """Returns a winner as JSON."""
    return [winner.kind, winner.name, getattr(winner.value, "value", winner.value)]


@agent.task
async def race(ctx: Context, things: dict[str, Any], rounds: int = 1) -> Any:
    """Returns its winners from a replay."""
    winners = [describe(await ctx.wait_first(**things)) for _ in range(rounds)]
    await ctx.wait_signal("end")
    return winners


@agent.task
def race_sync(ctx: SyncContext, things: dict[str, Any]) -> Any:
    """Likewise."""
    winner = ctx.wait_first(**things)
    ctx.wait_signal("end")
    return [describe(winner)]


@agent.task
async def child(ctx: Context) -> Any:
    """Ends as the test decides."""
    return (await ctx.wait_approval("end")).value


@agent.task
async def outcome_of_first(ctx: Context, task_id: str) -> str:
    """Returns the kind of the winner, or the class of the error."""
    try:
        return (await ctx.wait_first(tasks=[task_id], signals=["never"])).kind
    except (TaskCancelled, TaskFailed) as error:
        return type(error).__name__


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client with a worker, on two shards."""
    with (
        coordq.connect(f"{redis_url}?shards=2", namespace=namespace) as made,
        InProcessWorker(made, agent),
    ):
        yield made


def start(client: Client, name: str, shard: int = 0, **args: Any) -> str:
    """Returns the id of a new task when it is suspended."""
    return reach(client, client.tasks.enqueue(name, args, id=new_id(shard)).id)


def finish(client: Client, task_id: str) -> Any:
    """Lets a race end, and returns its winners."""
    client.tasks.signal("end", ttl=60)
    return client.tasks.result(task_id, timeout=30)


@pytest.mark.parametrize(
    ("first", "name"),
    [
        *((first, "race") for first in ("signal", "approval", "near", "far")),
        ("approval", "race_sync"),
        *(
            pytest.param(first, "race_sync", marks=pytest.mark.integration)
            for first in ("signal", "near", "far")
        ),
    ],
)
def test_the_first_wins_and_the_others_are_withdrawn(client: Client, name: str, first: str) -> None:
    """The winner stays the same although all the others come before the replay."""
    children = {"near": start(client, "child"), "far": start(client, "child", 1)}
    things = {"signals": ["a", "b"], "approvals": {"ship": [1]}, "tasks": [*children.values()]}
    task_id = start(client, name, things=things | {"timeout": 3600})
    (request,) = client.tasks.approvals(task_id)
    assert (request.key, request.proposal, bool(request.deadline_ms)) == ("ship", [1], True)
    assert all(word in client.tasks.why(task_id) for word in ("'a'", "'b'", request.id))

    if first == "signal":
        client.tasks.signal("b", 7)
        expected = ["signal", "b", 7]
    elif first == "approval":
        client.tasks.approve(task_id, request=request.id, value=7)
        expected = ["approval", "ship", 7]
    else:
        expected = ["task", children[first], 7]
        client.tasks.approve(children.pop(first), value=7)
    reach(client, task_id, "'end'")

    assert (client.tasks.approvals(task_id), client.tasks.signal("a")) == ([], 0)
    for loser in children.values():
        client.tasks.approve(loser)
        client.tasks.result(loser, timeout=30)
    assert finish(client, task_id) == [expected]


def test_kept_signals_win_by_age_and_losers_are_not_consumed(client: Client) -> None:
    """A loop gets each of them once, and then its timeout."""
    for number, name in enumerate("bab"):
        client.tasks.signal(name, number, ttl=60)
    handle = race.enqueue(client, {"signals": ["a", "b"], "timeout": 0}, rounds=4)

    signals = [["signal", name, number] for number, name in enumerate("bab")]
    assert finish(client, handle.id) == [*signals, ["timeout", "", None]]


def test_of_ended_tasks_the_earliest_wins(client: Client) -> None:
    """A busy worker must not change the winner."""
    early = start(client, "child")
    client.tasks.approve(early)
    client.tasks.result(early, timeout=30)
    late = start(client, "child")
    client.tasks.cancel(late)

    handle = race.enqueue(client, {"tasks": [late, early]})
    assert finish(client, handle.id) == [["task", early, None]]


def test_a_task_that_ends_first_without_success_is_raised(client: Client) -> None:
    """A handler that got it as a winner would go on with a result that never existed."""
    cancelled, failed = start(client, "child"), start(client, "child")
    racers = [outcome_of_first.enqueue(client, task_id) for task_id in (cancelled, failed)]

    client.tasks.cancel(cancelled)
    client.tasks.reject(failed)

    assert [racer.result(timeout=60) for racer in racers] == ["TaskCancelled", "TaskFailed"]


@pytest.mark.integration
def test_a_rejection_is_raised_and_must_name_its_approval(client: Client) -> None:
    """A handler that only looks at the kind would otherwise ship. A retry asks again."""
    task_id = start(client, "race", things={"approvals": ["ship", "refund"]})
    with pytest.raises(Conflict, match="several"):
        client.tasks.reject(task_id)
    client.tasks.reject(task_id, key="refund")
    with pytest.raises(TaskFailed, match="rejected 'refund'"):
        finish(client, task_id)

    client.tasks.retry(task_id)
    assert len(client.tasks.approvals(reach(client, task_id))) == 2


@pytest.mark.integration
def test_the_fallback_of_a_task_wins_in_its_place(client: Client) -> None:
    """The failure of the task itself does not end the wait."""
    flow = Flow("f")
    flow.task(child, fallback=[child])
    main, spare = [node.id for node in client.flows.run(flow).describe().nodes]
    task_id = start(client, "race", things={"tasks": main, "signals": "a"})

    client.tasks.reject(reach(client, main))
    client.tasks.approve(reach(client, spare), value=7)

    assert finish(client, task_id) == [["task", main, 7]]


@pytest.mark.integration
def test_a_cycle_fails_and_withdraws_the_rest(client: Client) -> None:
    """As for `wait_for` with a timeout, it does not count that something else could end it."""
    task_id = new_id(0)
    client.tasks.enqueue("race", {"things": {"tasks": task_id, "approvals": "a"}}, id=task_id)
    with pytest.raises(TaskFailed, match="dependency-cycle"):
        finish(client, task_id)
    assert client.tasks.approvals() == []


@pytest.mark.integration
@pytest.mark.parametrize(
    "things",
    [
        {},
        {"signals": [f"s{number}" for number in range(101)]},
        {"signals": [1]},
        {"approvals": [""]},
        {"approvals": dict.fromkeys("ab", "x" * 200_000)},
        {"tasks": "no id"},
    ],
)
def test_invalid_arguments_are_refused(things: dict[str, Any]) -> None:
    """Before anything is stored."""
    with pytest.raises(CoordqError):
        race_sync(FakeContext(), things)


@pytest.mark.integration
def test_a_fake_context_prefers_given_answers_to_the_timeout() -> None:
    """So a unit test can take each branch."""
    other = new_id(0)
    things = {"signals": "a", "approvals": "ship", "tasks": other, "timeout": 60}
    end = {"end": None}
    assert race_sync(FakeContext(signals={"a": 1, **end}), things) == [["signal", "a", 1]]
    assert race_sync(FakeContext(signals=end, approval=2), things) == [["approval", "ship", 2]]
    assert race_sync(FakeContext(signals=end, results={other: 3}), things) == [["task", other, 3]]
    assert race_sync(FakeContext(signals=end), things) == [["timeout", "", None]]
    with pytest.raises(Suspended):
        race_sync(FakeContext(signals=end), {"signals": "a"})
