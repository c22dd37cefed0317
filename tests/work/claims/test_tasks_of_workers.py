"""Agents outside workers leave alone what workers declare, and what they have begun."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import Conflict
from coordq.testing import run_burst
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.calls.finish import TaskOutcome, finish
from coordq.work.tasks.calls.heartbeat import release
from tests.work.claims.test_beside_workers import claim_as_worker
from tests.work.claims.test_claimed_tasks import expire, take

agent = coordq.Agent("release", role="manager")


@agent.task(max_attempts=1)
async def sign_off(ctx: coordq.Context) -> None:
    await ctx.wait_approval("ship")


def test_a_declared_task_is_claimed_only_on_request(client: Client) -> None:
    """The catalog outlives the workers, so this holds while a group is scaled to zero."""
    run_burst(client, agent)
    first, second = (client.tasks.enqueue("sign_off").id for _ in range(2))
    for_a_person = client.tasks.enqueue("sign_off", role="owner")
    client.tasks.enqueue("rq.job")
    undeclared = client.tasks.enqueue("other")

    assert take(client).id == undeclared.id
    assert client.tasks.claim(me="ada") is None
    assert client.tasks.claim(me="ada", role="manager") is None
    assert client.tasks.why(first).startswith("No worker is alive")
    assert take(client, role="owner").id == for_a_person.id
    named: dict[str, Any] = {"names": ["sign_off"], "role": "manager"}
    assert client.tasks.claim(me="ada", allow_declared=[], **named) is None
    assert take(client, **named).id == first
    assert take(client, allow_declared=["sign*"], **named).id == second


@pytest.mark.integration
@pytest.mark.parametrize(
    ("fixture", "options"),
    [("url", {}), pytest.param("sharded_url", {"tenant": "shop"}, marks=pytest.mark.integration)],
)
def test_a_rejection_cannot_be_overruled(
    request: pytest.FixtureRequest, fixture: str, options: dict[str, Any]
) -> None:
    """Racing agents get the new tasks behind more begun ones than one call reads, and no other."""
    url = request.getfixturevalue(fixture)
    with coordq.connect(url) as client, ThreadPoolExecutor(4) as pool:
        begun = [client.tasks.enqueue("sign_off", **options) for _ in range(40)]
        run_burst(client, agent)
        for task in begun:
            client.tasks.reject(task.id, by="ann")
        new = [client.tasks.enqueue("sign_off", **options).id for _ in range(3)]

        def claim(me: str) -> str:
            task = client.tasks.claim(me=me, names=["sign_off"], role="manager")
            if task:
                task.finish()
            return task.id if task else ""

        assert sorted(pool.map(claim, "abcd")) == ["", *sorted(new)]
        assert client.tasks.why(begun[0].id).startswith("No worker is alive")
        for shard in range(client.engine.shards):
            assert Audit(client.engine, shard, dry_run=True).run().findings == []
        run_burst(client, agent)
        assert {task.describe().state for task in begun} == {"failed"}


@pytest.mark.parametrize("ending", ["retry", "release", "failed", "crash"])
def test_a_begun_task_stays_with_workers_however_its_run_ended(client: Client, ending: str) -> None:
    """The handler may have done half of its work, which only it knows how to complete."""
    held = claim_as_worker(client)
    if ending == "crash":
        client.engine.run(release(0, [held.key], reason="crash"))
    else:
        client.engine.run(finish(0, [TaskOutcome(ending, held.id, held.fence, b"{}")]))
    if ending == "failed":
        client.tasks.retry(held.id)

    assert client.tasks.claim(me="ada", names=["a"]) is None
    with pytest.raises(Conflict, match="A worker has begun"):
        client.tasks.claim(held.id, me="ada")


@pytest.mark.integration
@pytest.mark.parametrize("name", ["ada", "a" * 100])
def test_an_addressed_task_goes_only_to_its_agent(client: Client, name: str) -> None:
    """Agents choose their own capabilities, so an address must not be one that they can choose."""
    task = client.tasks.enqueue("a", assignee=name)

    assert client.tasks.claim(me="bob", capabilities=[f"only-for:{name}"[:100]]) is None
    assert take(client, name).id == task.id


@pytest.mark.integration
def test_a_successor_learns_what_its_predecessor_left(client: Client) -> None:
    """Without the note, it would begin again on a new branch."""
    client.tasks.enqueue("a")
    first = take(client)
    assert first.predecessor() == {}
    first.progress(2, 3, "on branch refunds")
    expire(client, first)

    assert take(client, "bob").predecessor() == {
        "agent": "ada",
        "ended": "its lease has expired",
        "note": "on branch refunds",
        "done": 2,
        "total": 3,
    }
