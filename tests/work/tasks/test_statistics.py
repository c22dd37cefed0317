"""Statistics are read in small calls, count every state, and know the age of ready tasks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

import coordq
from coordq import Agent, Client, Context, Flow
from coordq.engine import keys
from coordq.testing import InProcessWorker
from coordq.work.tasks.calls.claim import ClaimRequest, claim, join_routes
from coordq.work.tasks.queues import calls
from tests.raising import raises_code
from tests.servers import Server
from tests.work.manual_worker import HOUR_MS, claim_task, finish_task, id_from_an_hour_ago

pytestmark = pytest.mark.integration


def commands_during(server: Server, action: Callable[[], object]) -> int:
    def count() -> int:
        stats = server.ask("INFO", "stats").decode()
        return int(stats.partition("total_commands_processed:")[2].split()[0])

    before = count()
    action()
    return count() - before


def test_one_queue_or_task_costs_the_same_beside_many_queues(new_server: Any) -> None:
    """`queue show`, `why` and the list of workers must not read every queue."""
    server = new_server()
    with coordq.connect(server.url) as client:
        task_id = client.tasks.enqueue("job").id

        def ask() -> None:
            client.queues.get("default")
            client.tasks.why(task_id)
            client.workers.list()

        ask()
        alone = commands_during(server, ask)
        client.tasks.enqueue_many([("job", {}, {"queue": f"q{n}"}) for n in range(300)])

        assert commands_during(server, ask) == alone


def test_a_call_reads_only_a_part_of_many_queues_and_names(client: Client) -> None:
    """Its budget counts the task names too, and the pages together have everything."""
    client.tasks.enqueue_many(
        [(f"job{n}", {}, {"queue": f"q{at:02}"}) for at in range(20) for n in range(60)]
    )
    names = [f"q{at:02}" for at in range(20)]

    assert 1 <= len(client.engine.run(calls.get_queues(0, names))) <= 3
    assert [(queue.name, queue.ready) for queue in client.queues.list()] == [(n, 60) for n in names]


def test_waiting_and_suspended_tasks_are_counted(client: Client) -> None:
    """Without them a queue full of approvals looks empty."""
    flow = Flow("release")
    approval = flow.approval("go")
    flow.task("job", key="deploy", after=approval)
    handle = client.flows.run(flow)
    client.tasks.enqueue("job", depends_on=client.tasks.enqueue("job", delay=600))

    def counts() -> tuple[int, int]:
        queues = client.queues.list()
        return sum(one.waiting for one in queues), sum(one.suspended for one in queues)

    assert counts() == (2, 1)
    handle.cancel()
    assert counts() == (1, 0)


def test_the_audit_corrects_these_counters_when_nothing_waits(client: Client, shell: Any) -> None:
    """A record that was deleted by hand would else be counted for ever."""
    client.tasks.enqueue("job")
    key = keys.queue(keys.root(client.namespace, 0), "default")
    client.engine.execute(0, "HSET", key, "waiting", 3, "suspended", 2)

    shell("queue", "audit", "--repair")

    queue = client.queues.get("default")
    assert (queue.waiting, queue.suspended) == (0, 0)


@pytest.mark.parametrize("how", ["spawned", "resumed"])
def test_a_task_with_an_old_id_is_not_old(client: Client, how: str) -> None:
    """The child of an old task, and a task that was approved after an hour, raise no alert."""
    agent = Agent("parent")

    @agent.task(queue="parents")
    async def parent(ctx: Context) -> None:
        await ctx.spawn("job")

    if how == "spawned":
        with InProcessWorker(client, agent):
            client.tasks.enqueue("parent", queue="parents", id=id_from_an_hour_ago()).result(60)
    else:
        task_id = client.tasks.enqueue("job", id=id_from_an_hour_ago()).id
        finish_task(client, claim_task(client), "suspend", {"kind": "approval", "key": "go"})
        client.tasks.approve(task_id)

    age_ms = client.queues.get("default").oldest_ready_ms
    request = ClaimRequest("manual/0:1", "nonce", 1, "default", join_routes(["job"]))
    assert age_ms is not None
    assert age_ms <= client.engine.run(claim(0, request)).waited_ms < HOUR_MS / 2


def test_an_old_task_is_found_behind_a_resumed_or_cancelled_one(client: Client) -> None:
    """The head of a ready list is not always its oldest task."""
    resumed = client.tasks.enqueue("job").id
    finish_task(client, claim_task(client), "suspend", {"kind": "approval", "key": "go"})
    cancelled = client.tasks.enqueue("job")
    old = client.tasks.enqueue("job", id=id_from_an_hour_ago())
    client.tasks.enqueue("another")
    cancelled.cancel()
    client.tasks.approve(resumed)

    assert (client.queues.get("default").oldest_ready_ms or 0) >= HOUR_MS
    assert client.queues.get("default").oldest_ready_id == old.id


def test_the_audit_leaves_the_count_of_tasks_that_were_never_added(
    client: Client, shell: Any
) -> None:
    """They stay for an hour. If it were set to 0 now, their deletion would make it negative."""
    flow, more = Flow("f"), Flow("more")
    flow.task("job")
    more.map("job", over=list(range(600)), into="item")
    handle = client.flows.run(flow)
    handle.cancel()
    with raises_code("flow-ended"):
        client.flows.add_tasks(handle.id, more)

    shell("queue", "audit", "--repair")

    assert client.queues.get("default").waiting == 600
