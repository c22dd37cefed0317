"""How the tenant gets into keys when something else than the call chooses it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coordq import (
    Agent,
    AsyncClient,
    Client,
    Context,
    Flow,
    Middleware,
    OutgoingTask,
    allow_blocking_waits,
)
from coordq.base.handler_state import current_claims
from coordq.errors import InvalidArguments
from coordq.testing import FakeContext, run_burst
from coordq.work.tasks.origin import current_tenant
from tests.claims import claim_of
from tests.raising import raises_code
from tests.work.manual_worker import claim_task, fail
from tests.work.shard_client import ShardClient

pytestmark = pytest.mark.integration

agent = Agent("assistant")


@agent.task(limits=["chat:{tenant}:{chat_id}"])
def answer(ctx: Context, chat_id: str) -> str | None:
    del chat_id
    return ctx.tenant


def in_bulk(client: Client) -> str:
    """The item is made before the tenant is known."""
    return client.tasks.enqueue_many([answer.item("7")], tenant="acme")[0].id


def in_schedule(client: Client) -> str:
    """The schedule stores its options as plain text."""
    client.schedules.add("daily", answer, {"chat_id": "7"}, every="1d", tenant="acme")
    return client.schedules.trigger("daily").id


def in_flow(client: Client) -> str:
    """The tenant is a default of the flow."""
    flow = Flow("chat", tenant="acme")
    flow.task(answer, {"chat_id": "7"})
    return client.flows.run(flow).describe().node("answer").id


def before_its_declaration(client: Client) -> str:
    """The worker fills the key."""
    return client.tasks.enqueue("answer", {"chat_id": "7"}, tenant="acme").id


@pytest.mark.parametrize("enqueue", [in_bulk, in_schedule, in_flow, before_its_declaration])
def test_a_key_has_the_tenant_that_the_task_ends_up_with(
    client: Client, enqueue: Callable[[Client], str]
) -> None:
    """The handler reads the same tenant."""
    client.limits.set("chat", unlimited=True)
    task_id = enqueue(client)

    run_burst(client, agent)

    task = client.tasks.get(task_id)
    assert (task.spec.limits, task.result) == (("chat:acme:7",), "acme")


def test_a_map_over_a_result_in_an_included_flow_has_the_tenant(client: Client) -> None:
    """A worker creates its tasks from a spec that was written before the flow was included."""
    client.limits.set("chat", unlimited=True)
    chats = Agent("chats")

    @chats.task
    def list_chats() -> list[str]:
        return ["7"]

    inner = Flow("inner")
    inner.map(answer, inner.task(list_chats), into="chat_id")
    outer = Flow("outer", tenant="acme")
    outer.include(inner)
    handle = client.flows.run(outer)

    run_burst(client, agent, chats)

    (node,) = (node for node in handle.describe().nodes if node.name == "answer")
    task = client.tasks.get(node.id)
    assert (task.spec.limits, task.result) == (("chat:acme:7",), "acme")


def test_a_handler_passes_its_tenant_on_unless_the_call_has_its_own(client: Client) -> None:
    """None is the default, so it names no tenant."""
    parents = Agent("parents")

    @parents.task
    async def parent(ctx: Context) -> list[str]:
        items: list[Any] = [
            ("job", {}),
            ("job", {}, {"tenant": "own"}),
            ("job", {}, {"tenant": None}),
        ]
        return [handle.id for handle in await ctx.client.tasks.enqueue_many(items)]

    handle = parent.options(tenant="acme").enqueue(client)
    run_burst(client, parents)

    tenants = [client.tasks.get(task_id).spec.tenant for task_id in handle.result(60)]
    assert tenants == ["acme", "own", "acme"]


async def run_task(client: AsyncClient, tenant: str | None) -> None:
    """Enqueues and waits in one call."""
    await client.tasks.run("answer", {"chat_id": "7"}, tenant=tenant)


async def wait_for_task(client: AsyncClient, tenant: str | None) -> None:
    """The task is known only by its id."""
    handle = await client.tasks.enqueue("answer", {"chat_id": "7"}, tenant=tenant)
    await handle.result()


async def stream_task(client: AsyncClient, tenant: str | None) -> None:
    """A stream ends with its task."""
    handle = await client.tasks.enqueue("answer", {"chat_id": "7"}, tenant=tenant)
    async for _ in client.tasks.stream(handle.id):
        pass


async def wait_for_flow(client: AsyncClient, tenant: str | None) -> None:
    """Its nodes inherit the tenant."""
    flow = Flow("chat", tenant=tenant)
    flow.task(answer, {"chat_id": "7"})
    await (await client.flows.run(flow)).result()


@pytest.mark.parametrize(
    ("wait", "concurrency", "awaited_tenant", "is_refused"),
    [
        (run_task, 1, None, True),
        (run_task, 5, None, True),  # five such parents would fill it
        (run_task, None, None, False),
        (run_task, 1, "system", False),
        (wait_for_task, 1, None, True),
        (wait_for_task, 1, "system", False),
        (stream_task, 1, None, True),
        (wait_for_flow, 1, None, True),
    ],
)
def test_a_handler_may_not_block_on_work_that_needs_its_tenants_permit(
    client: Client,
    wait: Callable[..., Any],
    concurrency: int | None,
    awaited_tenant: str | None,
    *,
    is_refused: bool,
) -> None:
    """The awaited work has inherited the tenant, so it would never start."""
    client.limits.set("chat", unlimited=True)
    parents = Agent("parents")

    @parents.task
    async def parent(ctx: Context) -> None:
        with allow_blocking_waits():
            await wait(ctx.client, awaited_tenant)

    client.limits.set("tenant", concurrency=concurrency, rate="1000/s")
    handle = parent.options(tenant="acme").enqueue(client)
    run_burst(client, agent, parents)

    task = handle.describe()
    assert task.attempt == 1
    assert (task.error and task.error["code"]) == ("blocking-wait" if is_refused else None)
    if is_refused and wait is run_task:
        assert not client.tasks.list(name="answer")


def test_a_call_that_expects_its_limit_to_be_filled_gets_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Only the keys of a decorator are templates."""
    answer.options(limits=["chat:{tenant}:7"])

    assert "all tenants share the key" in caplog.text


@pytest.mark.parametrize("way", ["function", "name"])
def test_a_node_of_a_flow_gets_the_warnings_about_its_limits(
    client: Client, caplog: pytest.LogCaptureFixture, way: str
) -> None:
    """Otherwise it would run outside its declared limit, and nobody would know."""
    limited = Agent("limited")

    @limited.task(name=f"by-{way}", limits=["model"])
    async def ask() -> None:
        pass

    run_burst(client, limited)
    flow = Flow("asking")
    flow.task(ask if way == "function" else f"by-{way}", limits=["chat:{tenant}"])
    client.flows.run(flow)

    assert "all tenants share the key" in caplog.text
    assert "'model' does not apply to it" in caplog.text


def test_a_hook_may_choose_the_tenant(client: Client) -> None:
    """That is how a web application passes on the tenant of its request."""
    tenants = ["acme", "globex"]

    class CurrentTenant(Middleware):
        def before_enqueue(self, task: OutgoingTask) -> None:
            task.options["tenant"] = tenants.pop()

    hooked = Agent("hooked", middleware=[CurrentTenant()])

    @hooked.task(unique="user:{user}", limits=["user:{user}:{tenant}"])
    def load(user: int) -> None:
        del user

    limits = [load.enqueue(client, 42).describe().spec.limits for _ in range(2)]

    assert limits == [("user:42:globex",), ("user:42:acme",)]


def test_tasks_without_a_tenant_share_a_key_of_their_own(client: Client) -> None:
    """So the same code works in an application that has no tenants yet."""
    assert answer.enqueue(client, "7").describe().spec.limits == ("chat:-:7",)
    assert answer(FakeContext(), "7") is None
    assert answer(FakeContext(tenant="acme"), "7") == "acme"


def test_a_parameter_called_tenant_fills_the_key(client: Client) -> None:
    """The parameter must not hide the task's real tenant."""
    exports = Agent("exports")

    @exports.task(limits=["api:{tenant}"])
    def export(tenant: str) -> None:
        del tenant

    @exports.task(unique="report:{tenant}")
    def report(tenant: str) -> None:
        del tenant

    assert export.enqueue(client, "acme").describe().spec.limits == ("api:acme",)
    with pytest.raises(InvalidArguments, match="differs from the task's tenant 'globex'"):
        export.options(tenant="globex").enqueue(client, "acme")
    by_operations = report.options(tenant="operations")
    assert all(by_operations.enqueue(client, name).created for name in ("acme", "globex"))


@pytest.mark.quick
@pytest.mark.parametrize(
    "other",
    [
        {"unique": "acme\0user"},
        {"unique": "b\0user", "tenant": "a"},
        {"unique": "user", "tenant": "acme:"},
    ],
)
def test_no_key_can_pose_as_that_of_a_tenant(client: Client, other: dict[str, Any]) -> None:
    """Keys are made from arguments, which a caller may choose."""
    own = client.tasks.enqueue("job", unique="user", tenant="acme").describe()

    assert client.tasks.enqueue("job", **other).describe().spec.unique != own.spec.unique


def test_a_task_of_a_foreign_client_is_not_given_to_another_tenant(
    client: Client, shard: ShardClient
) -> None:
    """A client in another language may leave the tenant out of the digest."""
    old = client.tasks.enqueue("job", unique="user", tenant="acme")
    probe = client.tasks.enqueue("job", unique="user", queue="probe").describe()
    fail(client, claim_task(client, queue="probe"))
    shard.execute("SET", shard.key(f"unique:{probe.spec.unique}"), old.id)

    assert client.tasks.enqueue("job", unique="user").created


def test_a_batch_passes_on_a_tenant_only_if_all_its_tasks_have_it() -> None:
    """Otherwise one tenant could see what was enqueued for another."""

    def tenant_of_batch(*tenants: str) -> str:
        token = current_claims.set(tuple(claim_of("job", tenant=tenant) for tenant in tenants))
        try:
            return current_tenant()
        finally:
            current_claims.reset(token)

    assert tenant_of_batch("a", "a") == "a"
    with raises_code("unknown-tenant"):
        tenant_of_batch("a", "b")
