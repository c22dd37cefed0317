"""A task that was enqueued before its declaration gets its declared options before it starts."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import pytest
from pydantic import SecretStr

import coordq
from coordq import Agent, Backoff, Client, Flow
from coordq.testing import InProcessWorker, run_burst
from coordq.work.journal.calls import append
from coordq.work.journal.model import Entry, WriteLabel
from coordq.work.tasks.catalog import late_declarations
from coordq.work.tasks.catalog.declared_options import with_declared_options
from coordq.work.tasks.options.model import DEFAULTS, make_template, merge_options
from tests.waiting import wait_until
from tests.work.limits.limit_helpers import set_limit
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration

EVERY_OPTION: dict[str, Any] = {
    "queue": "mail",
    "priority": "high",
    "role": "sender",
    "capabilities": ("smtp", "dkim"),
    "max_attempts": 2,
    "backoff": Backoff.fixed(3),
    "timeout": 50,
    "expires": 600,
    "total_timeout": 7000,
    "estimate": 4,
    "result_ttl": 0,
    "headers": {"team": "a b%", "kind": "mail"},
    "tenant": "acme",
    "limits": ("smtp:eu west",),
    "cost": 2.5,
    "budget": 500,
}


def store(shard: ShardClient, *, agent_role: str = "", **options: Any) -> bool:
    """Declares `job` on a shard, but not in the catalog, so that clients go on marking it."""
    declaration = late_declarations.make_declaration(
        "job", options, agent="mailer", role=agent_role
    )
    return bool(shard.run(late_declarations.declare(shard.shard, [declaration])))


def sweep(shard: ShardClient) -> None:
    while shard.run(late_declarations.sweep(shard.shard)) != "done":
        pass


def declare(shard: ShardClient, **options: Any) -> None:
    store(shard, **options)
    sweep(shard)


def enqueue_many(client: Client, amount: int, **options: Any) -> list[str]:
    return [task.id for task in client.tasks.enqueue_many([("job", {})] * amount, **options)]


def claimed_ids(shard: ShardClient, queue: str) -> list[str]:
    return [claim.id for claim in shard.claim_all(1000, queues=queue)]


def mailer(**options: Any) -> Agent:
    agent = Agent("mailer")

    async def job(ctx: coordq.Context) -> int:
        return ctx.attempt

    agent.task(**options)(job)
    return agent


@pytest.mark.parametrize("declared_first", [False, True])
@pytest.mark.parametrize(
    "given",
    [
        {},
        {"delay": 3600},
        {"queue": "default", "priority": "normal", "limits": (), "cost": 1, "role": ""},
        {"headers": {"kind": "own"}, "tenant": "other", "budget": 7, "expires": 90},
        {"unique": "key", "on_duplicate": "keep-last", "tenant": "other"},
    ],
)
def test_the_task_is_stored_as_if_its_client_had_known_the_options(
    client: Client, shard: ShardClient, given: dict[str, Any], *, declared_first: bool
) -> None:
    """Options of the call win, even defaults. A client may learn of a declaration late."""
    if declared_first:
        declare(shard, **EVERY_OPTION)
    task_id = client.tasks.enqueue("job", **given).id
    declare(shard, **EVERY_OPTION)
    expected = make_template("job", DEFAULTS.merge(**merge_options(EVERY_OPTION, given))).spec
    assert shard.task(task_id).spec == expected
    assert all(shard.execute("ZMSCORE", shard.key("due"), f"x{task_id}", f"y{task_id}"))
    assert shard.event_kinds(task_id).count("declared") == 1


@pytest.mark.parametrize(
    "given", [pytest.param({}, marks=pytest.mark.integration), {"tenant": "acme"}]
)
def test_racing_sweeps_keep_the_order(
    client: Client, shard: ShardClient, given: dict[str, Any]
) -> None:
    """Workers start together after one has died half-way, and some tasks stay where they are."""
    moving, staying = [], []
    for _ in range(5):
        moving += enqueue_many(client, 37, **given)
        staying += enqueue_many(client, 3, queue="default", **given)
    store(shard, queue="mail")
    assert shard.run(late_declarations.sweep(0)) == "ready"
    moving += enqueue_many(client, 2, **given)
    assert store(shard, queue="mail")
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(sweep, [shard] * 4))
    assert not store(shard, queue="mail")
    shard.audit()
    assert claimed_ids(shard, "mail") == moving
    assert claimed_ids(shard, "default") == staying


def test_the_order_is_that_of_arrival_and_not_of_the_ids(
    client: Client, shard: ShardClient
) -> None:
    """The batches of a large `enqueue_many` are sent at the same time, and may swap places."""
    ids = [coordq.new_id() for _ in range(300)]
    arrived = ids[150:] + ids[:150]
    client.tasks.enqueue_many([("job", {}, {"id": task_id}) for task_id in arrived])

    declare(shard, queue="mail")

    assert claimed_ids(shard, "mail") == arrived


def test_tasks_that_are_put_back_hide_none_from_the_sweep(
    client: Client, shard: ShardClient
) -> None:
    """They move all entries of the list between two pages."""
    enqueue_many(client, 3, queue="default")
    held = shard.claim_all(3)
    moving = enqueue_many(client, 100)
    store(shard, queue="mail")
    assert shard.run(late_declarations.sweep(0)) == "ready"
    shard.release(*held)
    sweep(shard)
    assert claimed_ids(shard, "mail") == moving


def test_a_limit_of_the_old_queue_no_longer_holds_tasks(client: Client, shard: ShardClient) -> None:
    """Tasks that wait for a limit are in no ready list."""
    client.limits.set("queue:default", concurrency=1)
    _running, *parked = enqueue_many(client, 60)
    shard.claim_all(60)
    declare(shard, queue="mail")
    assert claimed_ids(shard, "mail") == parked


def test_tasks_that_wait_for_parents_get_their_options(client: Client, shard: ShardClient) -> None:
    """Those that are created after the sweep get them when their parents have ended."""
    parent = client.tasks.enqueue("first")
    client.tasks.enqueue("job", depends_on=[parent.id])
    flow = Flow("two")
    flow.task("job", after=[flow.task("first")])
    client.flows.run(flow)
    declare(shard, queue="mail", expires=600)
    assert shard.queue("mail").waiting == 2
    client.tasks.enqueue("job", depends_on=[parent.id])
    for claim in shard.claim_all(2, served=["first"]):
        shard.finish_one(claim)
    assert len(claimed_ids(shard, "mail")) == 3


def test_a_dead_letter_gets_its_options_when_it_is_retried(
    client: Client, shard: ShardClient
) -> None:
    """Its entry in the old queue must not come back to life."""
    task_id = client.tasks.enqueue("job", expires=600).id
    shard.make_due(f"x{task_id}")
    shard.promote()
    declare(shard, queue="mail")
    shard.requeue(task_id)
    assert claimed_ids(shard, "default") == []
    assert claimed_ids(shard, "mail") == [task_id]


def test_a_task_for_another_role_waits_for_that_agent(client: Client, shard: ShardClient) -> None:
    """Several agents may have a task of one name."""
    task_id = client.tasks.enqueue("job", role="critic").id
    declare(shard, agent_role="writer", queue="drafts")
    assert shard.task(task_id).was_undeclared
    declare(shard, agent_role="critic", queue="reviews")
    assert shard.task(task_id).queue == "reviews"


def test_a_declaration_without_options_writes_nothing(client: Client, shard: ShardClient) -> None:
    """A backlog of such tasks starts at once."""
    enqueue_many(client, 3)
    before = shard.dump()
    assert not store(shard)
    assert shard.dump() == before


@pytest.mark.parametrize("text", ["junk", "1 {", '1 {"words": 3}'])
def test_a_damaged_declaration_is_ignored(client: Client, shard: ShardClient, text: str) -> None:
    """Enqueueing goes on."""
    shard.execute("HSET", shard.key("declaration:job"), "mailer ", text)
    assert shard.task(client.tasks.enqueue("job").id).was_undeclared


def test_a_burst_worker_of_the_declared_queue_runs_all_tasks(sharded_url: str) -> None:
    """It does not serve `default`, and the limit counts on every shard."""
    with coordq.connect(sharded_url) as client:
        client.limits.set("smtp", quota="1000/day")
        ids = enqueue_many(client, 12)
        run_burst(client, mailer(queue="mail", limits=["smtp"], cost=2), queues=["mail"])
        assert [client.tasks.get(task_id).result for task_id in ids] == [1] * 12
        assert client.limits.get("smtp").spent == 24
        for number in range(client.engine.shards):
            ShardClient(client.engine, number).audit()


def test_a_worker_gives_a_task_back_if_redis_has_lost_the_declaration(
    client: Client, shard: ShardClient
) -> None:
    """Even after a failover nothing runs without its budget, and no attempt is used."""
    request = task_request()
    marked = request._replace(template=replace(request.template, spec_line="default job G=-"))
    with InProcessWorker(client, mailer(budget=500)):
        client.tasks.run("job")
        shard.execute("DEL", shard.key("declaration:job"))
        shard.enqueue_request(marked)
        assert client.tasks.result(marked.id, timeout=60) == 1
    assert shard.task(marked.id).spec.budget == 500


def test_a_deleted_task_leaves_no_declaration(client: Client, shard: ShardClient) -> None:
    """Its name may now be meant for an agent outside workers."""
    run_burst(client, mailer(queue="mail"))
    successor = Agent("mailer")

    @successor.task
    async def other() -> None:
        pass

    with InProcessWorker(client, successor):
        wait_until(lambda: not shard.execute("EXISTS", shard.key("declaration:job")))
    assert shard.task(client.tasks.enqueue("job").id).queue == "default"


def test_why_says_that_the_queue_may_still_change(client: Client) -> None:
    """Otherwise one would start a worker for the wrong queue."""
    task_id = client.tasks.enqueue("unknown").id
    with InProcessWorker(client, mailer()):
        wait_until(lambda: "when a worker declares it" in client.tasks.why(task_id))


@pytest.mark.parametrize("declared_at", ["start", "waiting", "ready"])
def test_a_map_over_a_result_follows_its_task(
    client: Client, shard: ShardClient, declared_at: str
) -> None:
    """Nobody may serve `default`. The node takes no role or limit, since any worker can run it."""
    flow = Flow("mapped")
    flow.map("job", flow.task("first"), into="item")
    if declared_at == "start":
        declare(shard, **EVERY_OPTION)
    client.flows.run(flow)
    if declared_at == "waiting":
        declare(shard, **EVERY_OPTION)
    shard.finish_one(shard.claim_only(served=["first"]))
    if declared_at == "ready":
        declare(shard, **EVERY_OPTION)
    (claim,) = shard.claim_all(1, queues="mail", served=["coordq.expand"])
    assert (claim.spec.priority, claim.spec.tenant, claim.spec.limits) == ("high", "acme", ())


@pytest.mark.parametrize("declared_first", [False, True])
@pytest.mark.parametrize("limits", [(), ("smtp",)])
def test_declared_options_override_the_defaults_of_a_flow(
    client: Client, limits: tuple[str, ...], *, declared_first: bool
) -> None:
    """They do so for a task function too, even those that are declared with their default."""
    agent = mailer(queue="default", priority="normal", limits=limits)
    if declared_first:
        run_burst(client, agent)
    flow = Flow("defaults", queue="bulk", priority="low", limits=["smtp", "db"], max_attempts=7)
    flow.task("job")
    client.flows.run(flow)
    run_burst(client, agent, queues=["other"])
    (listed,) = client.tasks.list()
    spec = client.tasks.get(listed.id).spec
    assert (spec.queue, spec.priority, spec.limits) == ("default", "normal", limits)
    assert spec.max_attempts == 7


def test_a_task_learns_which_arguments_are_secret(client: Client) -> None:
    """They stay masked after the task has left the catalog."""
    agent = Agent("bank")

    @agent.task
    async def pay(pin: SecretStr) -> None:
        pass

    task_id = client.tasks.enqueue("pay", {"pin": "1234"}).id
    run_burst(client, agent)
    assert client.tasks.get(task_id).spec.headers == {"coordq-secrets": "pin"}


def test_a_task_that_cannot_get_its_options_holds_up_no_others(
    client: Client, shard: ShardClient
) -> None:
    """A damaged declaration hides that of the worker, so giving the task back does not help."""
    shard.execute("HSET", shard.key("declaration:job"), "other ", f'{10**14} {{"words": 3}}')
    task_id = client.tasks.enqueue("job").id
    with InProcessWorker(client, mailer(budget=500)):
        wait_until(lambda: "delete the key" in client.tasks.why(task_id))


def test_a_changed_declaration_needs_no_sweep(client: Client, shard: ShardClient) -> None:
    """Any stored declaration, even one without options, has left no marked task behind."""
    declare(shard, queue="old")
    declare(shard)
    assert not shard.task(client.tasks.enqueue("job").id).was_undeclared
    assert not store(shard, queue="mail")


@pytest.mark.parametrize(
    ("needed", "queue", "capabilities"),
    [(["smtp"], "mail", ("smtp",)), (["smtp", "fax"], "default", ("fax", "smtp"))],
)
def test_a_task_follows_only_an_agent_with_its_capabilities(
    client: Client, shard: ShardClient, needed: list[str], queue: str, capabilities: tuple[str, ...]
) -> None:
    """Those that its call has named stay as they are."""
    task_id = client.tasks.enqueue("job", capabilities=needed).id
    options = {"queue": "mail", "capabilities": ("dkim",)}
    declaration = late_declarations.make_declaration(
        "job", options, agent="mailer", role="", capabilities=("smtp", "dkim")
    )

    shard.run(late_declarations.declare(0, [declaration]))
    sweep(shard)

    spec = shard.task(task_id).spec
    assert (spec.queue, spec.capabilities) == (queue, capabilities)


@pytest.mark.parametrize(("queue", "priority"), [("post", "low"), ("wire", "high")])
def test_the_queue_of_a_call_chooses_among_late_declarations(
    client: Client, shard: ShardClient, queue: str, priority: str
) -> None:
    """Two agents have a task of this name."""
    task_id = client.tasks.enqueue("job", queue=queue).id

    store(shard, agent_role="slow", queue="post", priority="low")
    store(shard, agent_role="fast", queue="wire", priority="high")
    sweep(shard)

    assert shard.task(task_id).priority == priority


def test_a_task_that_has_run_gets_no_queue_timeout(client: Client, shard: ShardClient) -> None:
    """That only limits the wait for its first start."""
    task_id = client.tasks.enqueue("job").id
    shard.finish_one(shard.claim_only(), "retry", delay_ms=60_000)

    declare(shard, expires=60, queue="mail")

    assert shard.task(task_id).queue == "mail"
    assert shard.execute("ZRANGE", shard.key("due"), 0, -1) == [task_id.encode()]


def test_a_task_with_stored_steps_keeps_its_options(client: Client, shard: ShardClient) -> None:
    """Its steps belong to the options with which it has begun."""
    held = shard.claim_by_id(client.tasks.enqueue("job").id)
    shard.run(append(held.key, WriteLabel(1), [Entry("step", "a", "succeeded")]))
    shard.finish_one(held, "retry", delay_ms=60_000)

    declare(shard, queue="mail")

    assert shard.task(held.id).queue == "default"


def test_a_sweep_passes_over_tasks_that_it_cannot_move(client: Client, shard: ShardClient) -> None:
    """One is gone, and another waits for a limit and was never undeclared."""
    shard.audit_at_end = False
    set_limit(shard, "x", concurrency=1)
    _running, waiting, lost = (shard.enqueue(limits=["x"]) for _ in range(3))
    shard.claim(5)
    gone, moved = enqueue_many(client, 2)
    shard.execute("DEL", shard.key(f"t:{gone}"), shard.key(f"t:{lost}"))

    declare(shard, queue="mail")

    assert claimed_ids(shard, "mail") == [moved]
    assert shard.execute("ZSCORE", shard.key("limit-waiting:x"), waiting) is not None


def test_a_sweep_that_fails_says_so(client: Client, shard: ShardClient) -> None:
    """Somebody else's key is in its way."""
    shard.audit_at_end = False
    client.tasks.enqueue("job")
    store(shard, queue="mail")
    shard.execute("SET", shard.key("waiting"), "junk")

    with pytest.raises(coordq.errors.UnrecognizedData):
        shard.run(late_declarations.sweep(0))

    assert shard.queue("mail").ready == 1


@pytest.mark.parametrize("declared", [(), ("api",)])
def test_declared_limits_leave_the_limit_of_keep_last_in_place(
    client: Client, shard: ShardClient, declared: tuple[str, ...]
) -> None:
    """Without it two calls of the key could run at once. Workers follow the same rule as Redis."""
    task_id = client.tasks.enqueue("job", unique="k", on_duplicate="keep-last").id
    before = shard.task(task_id).spec

    declare(shard, limits=declared)

    assert shard.task(task_id).spec.limits == (*declared, *before.limits)
    assert with_declared_options(before, {"limits": declared}) == shard.task(task_id).spec
