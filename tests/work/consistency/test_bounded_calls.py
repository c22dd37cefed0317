"""Purges, audits, limits and flows work in pages, and the pages together leave nothing out."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from coordq.base.ids import new_id
from coordq.work.flows import calls as flow_calls
from coordq.work.limits import calls as limit_calls
from coordq.work.limits.model import make_limit
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.audit.calls import AuditReport
from coordq.work.tasks.calls.enqueue import enqueue_many
from coordq.work.tasks.calls.heartbeat import release, release_worker_claims
from coordq.work.tasks.queues._sync.api import QueuesAPI
from coordq.work.tasks.queues.calls import PurgedPage
from coordq.work.tasks.task_builder import split_into_batches
from tests.work.flows.flow_client import FlowClient, after, node
from tests.work.shard_client import ShardClient, claim_request, task_request, task_requests

pytestmark = pytest.mark.integration


@pytest.fixture
def flows(shard: ShardClient) -> FlowClient:
    """The flows of this test's shard."""
    return FlowClient(shard)


def fill(shard: ShardClient, amount: int, **options: Any) -> None:
    """Enqueues equal tasks in one call."""
    shard.run(enqueue_many(task_requests(amount, **options), on_full="wait"))


def test_a_purge_without_scheduled_tasks_does_not_scan_those_of_others(shard: ShardClient) -> None:
    """The counters of the queue say that there is nothing to find, so it can skip a damaged key."""
    fill(shard, 5, queue="other", delay=60)
    task_id = shard.enqueue()
    shard.execute("RENAME", shard.key("due"), shard.key("saved"))
    shard.execute("SET", shard.key("due"), "any read of this key fails")

    assert QueuesAPI(shard.engine).backlog_ids("default") == [task_id]

    shard.execute("RENAME", shard.key("saved"), shard.key("due"))


def test_a_purge_leaves_no_entries_in_the_ready_lists(shard: ShardClient) -> None:
    """The queue may have no worker that would remove them. Each call removes a page."""
    for tenant in ("acme", "globex"):
        fill(shard, 300, tenant=tenant)

    assert shard.purge(limit=600) == (600, False)
    assert shard.execute("KEYS", shard.key("ready*")) == []


@pytest.mark.quick
def test_a_purge_finds_its_tasks_among_others_in_pages(
    shard: ShardClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They are scheduled, or wait for limits that another queue also waits for."""
    shard.run(limit_calls.pause_limit(0, "key", None))
    fill(shard, 300, queue="other", delay=60)
    fill(shard, 60, delay=60)
    for queue in ("default", "other"):
        requests = [task_request(queue=queue, limits=[f"key:{n}"]) for n in range(120)]
        shard.run(enqueue_many(requests, on_full="wait"))
        assert shard.claim_all(200, queues=queue) == []

    pages, run = [], shard.engine.run

    def run_and_count(call: Any) -> Any:
        reply = run(call)
        if isinstance(reply, PurgedPage):
            pages.append(reply.cancelled)
        return reply

    monkeypatch.setattr(shard.engine, "run", run_and_count)

    assert (QueuesAPI(shard.engine).purge("default"), max(pages)) == (180, 40)
    assert (shard.queue("other").ready, shard.queue("other").scheduled) == (120, 300)


def test_an_audit_reads_shared_indexes_once_for_all_queues(shard: ShardClient) -> None:
    """Each further queue takes a few calls, and its wrong counter is corrected."""
    shard.run(limit_calls.pause_limit(0, "key", None))
    requests = [task_request(limits=[f"key:{n}"]) for n in range(160)]
    shard.run(enqueue_many(requests, on_full="wait"))
    shard.claim_all(200)

    def audit() -> tuple[int, AuditReport]:
        reports: list[AuditReport] = []
        report = Audit(shard.engine, after_call=reports.append).run()
        return len(reports), report

    alone, _ = audit()
    for n in range(10):
        shard.enqueue(queue=f"other{n}", delay=60)
    shard.execute("HINCRBY", shard.key("queue:other3"), "scheduled", 2)
    together, report = audit()

    assert together - alone < 100
    assert [finding.subject for finding in report.findings] == ["other3"]


def test_a_large_flow_with_a_lost_record_fails(shard: ShardClient, flows: FlowClient) -> None:
    """It is counted in pages, and the lost task counts as it does in a small flow."""
    shard.audit_at_end = False
    first = node("first")
    flow = flows.start(first, *(replace(first, id=new_id()) for _ in range(260)))
    shard.execute("DEL", shard.key(f"t:{first.id}"))

    Audit(shard.engine).run()

    assert (flows.fields(flow)["left"], flows.fields(flow)["unhandled"]) == ("260", "1")


def test_a_changed_limit_wakes_its_keys_over_several_calls(shard: ShardClient) -> None:
    """All keys share the budget of a call, and none is left out."""
    shard.run(limit_calls.set_limit(0, make_limit("key", concurrency=1)))
    requests = [task_request(limits=[f"key:{n % 40}"]) for n in range(120)]
    shard.run(enqueue_many(requests, on_full="wait"))
    assert len(shard.claim_all(200)) == 40
    shard.run(limit_calls.delete_limit(0, "key"))

    pages = shard.pages(limit_calls.release_waiting(0, "key"))
    next(pages)
    assert shard.execute("LLEN", shard.key("ready:default:2job")) <= 50
    assert list(pages)

    assert len(shard.claim(200).claims) == 80


def test_the_claims_of_a_dead_worker_are_released_in_pages(shard: ShardClient) -> None:
    """Redis returns a small set of leases in one piece, with the cursor of the end."""
    fill(shard, 90)
    shard.claim(90)
    worker = shard.task(shard.execute("ZRANGE", shard.key("lease"), 0, 0)[0][:22].decode()).worker
    name = (worker or "").partition("/")[0]

    pages = shard.pages(release_worker_claims(0, name))

    assert [released for _, (released,) in pages] == [34, 34, 22]


def test_a_release_of_many_claims_continues_in_pages(shard: ShardClient) -> None:
    """The last grant of a claimant is remembered until all of it is released."""
    fill(shard, 90)
    shard.claim(90)

    pages = shard.pages(release(0, [], claimants=[claim_request(1).claimant]))

    assert [len(released) for _, released in pages] == [34, 34, 22]
    assert shard.queue().ready == 90


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_claim_checks_only_some_tenants_and_limits(
    shard: ShardClient, *, is_paused: bool
) -> None:
    """It says that there is more, and the next claims go on in order."""
    shard.run(limit_calls.set_limit(0, make_limit("key", concurrency=1)))
    if is_paused:
        shard.run(limit_calls.pause_limit(0, "key", None))
    requests = [task_request(tenant=f"t{n:02}", limits=[f"key:{n}"]) for n in range(40)]
    shard.run(enqueue_many(requests, on_full="wait"))

    first = shard.claim(40)
    handled = len(first.claims) + shard.execute("SCARD", shard.key("limits-with-waiting"))
    ids = [one.id for one in (*first.claims, *shard.claim_all(40))]

    assert (handled, first.more) == (16, True)
    assert all(one.holds_permits for one in first.claims)
    assert ids == ([] if is_paused else [one.id for one in requests])


def test_conditions_share_the_budget_of_a_call(flows: FlowClient) -> None:
    """Costly ones take a call each, and equal ones are evaluated once."""
    first = node("first")
    distinct = [node(f"d{n}", after(first, when=f"a == b or c == {n}")) for n in range(3)]
    equal = [node(f"e{n}", after(first, when="a == b or c == 2")) for n in range(3)]
    flows.start(first, *distinct, *equal)

    flows.end("first", result={"a": [1] * 6000, "b": [1] * 6000})

    assert flows.states(*distinct, *equal) == ["ready"] + ["waiting"] * 5
    flows.end(*(each.key for each in (*distinct, *equal)))


def test_a_flow_does_not_end_before_its_failure_is_decided(
    shard: ShardClient, flows: FlowClient
) -> None:
    """The last node fails, and its edges, none of which handles that, take several calls."""
    last = node("last")
    flow = flows.start(last)
    others = [after(last, policy="skip")]
    for _ in range(60):
        shard.run(flow_calls.add_dependent_task(task_request(), others))

    flows.end("last", how="failed")
    flows.settle()

    assert flows.outcome(flow) == "failed"


def test_a_retry_removes_the_edges_of_a_node_in_pages(
    shard: ShardClient, flows: FlowClient
) -> None:
    """Those to tasks outside the flow go, and the others stay."""
    first = node("first")
    flow = flows.start(first, *(node(f"n{n}", first) for n in range(250)))
    shard.run(flow_calls.add_dependent_task(task_request(), [after(first)]))
    flows.end("first", how="failed")
    flows.settle()
    call = flow_calls.retry(flow.id, retry_id=new_id())

    assert shard.run(call).more
    assert flows.state(first) == "failed"
    while shard.run(call).more:
        pass

    assert shard.execute("LLEN", shard.key(f"children:{first.id}")) == 250
    flows.end("first")
    assert len(flows.take()) == 250


def test_many_nodes_after_one_that_has_succeeded_are_released_in_pages(
    shard: ShardClient, flows: FlowClient
) -> None:
    """Its earlier edges are not fired again."""
    first, other = node("first"), node("other")
    flow = flows.start(first, other, node("join", first, other))
    flows.finish(flows.take()["first"])
    added = [node(f"n{n}", first) for n in range(120)]

    flows.add_tasks(flow, *added)

    assert 0 < shard.queue().ready <= 50
    assert sorted(flows.take()) == sorted(each.key for each in added)


@pytest.mark.parametrize(("on_full", "calls"), [("wait", 12), ("reject", 1)])
def test_tasks_with_differing_options_take_more_calls(on_full: str, calls: int) -> None:
    """Unless they are to be refused as a whole."""
    requests = [task_request(delay=n + 1, on_full=on_full) for n in range(500)]

    assert len(split_into_batches(requests, 1)) == calls
    assert len(split_into_batches(task_requests(500, on_full=on_full), 1)) == min(calls, 2)
