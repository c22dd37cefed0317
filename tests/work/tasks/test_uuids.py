"""The UUID form of ids, and that it is accepted wherever an id is."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any
from uuid import UUID, uuid4

import pytest
from hypothesis import given
from hypothesis import strategies as st

import coordq
from coordq import Agent, Client, Context, Flow, id_to_uuid, new_uuid, uuid_to_id
from coordq.errors import InvalidInput, InvalidOption, TaskNotFound
from coordq.testing import InProcessWorker, run_burst
from tests.fixtures.commands import Shell
from tests.interfaces.dashboard.dashboard_process import DashboardProcess

pytestmark = pytest.mark.integration

IDS = st.text("0123456789abcdefghijklmnopqrstuv", min_size=22, max_size=22)
FORMS: dict[str, Callable[[UUID], Any]] = {
    "object": lambda uuid: uuid,
    "text": str,
    "hex": lambda uuid: uuid.hex.upper(),
}
agent = Agent("a")


@agent.task
async def own_uuid(ctx: Context) -> UUID:
    ctx.log("started")
    await ctx.emit("chunk")
    await ctx.step("uuid", str, "a step to go back to")
    return ctx.uuid


@agent.task
async def parent(ctx: Context) -> bool:
    first = id_to_uuid(await ctx.spawn(own_uuid, key="first"))
    second = id_to_uuid(await ctx.spawn(own_uuid, key="second", after=[first]))
    results = [await ctx.wait_for(first), *await ctx.wait_for([str(second)])]
    return results == [str(first), str(second)]


@agent.task
async def ask(ctx: Context) -> None:
    await ctx.wait_approval("go")


@agent.task(max_attempts=1)
async def fail() -> None:
    raise OSError


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """With several shards, since the UUID must lead to the right one."""
    with coordq.connect(f"{redis_url}?shards=3", namespace=namespace) as made:
        yield made


@given(IDS, IDS)
def test_every_id_has_a_valid_uuid_that_leads_back_to_it(first: str, second: str) -> None:
    """The ids of children and of flows' tasks use all bits. An index keeps their order."""
    uuid = id_to_uuid(first)

    assert uuid.version == 8
    assert [uuid_to_id(form(uuid)) for form in FORMS.values()] == [first] * 3
    assert (uuid < id_to_uuid(second)) == (first < second)


def test_the_form_of_the_uuid_never_changes() -> None:
    """Applications have stored it."""
    assert str(id_to_uuid("1kb1k573p0096av1suq700")) == "0d161a14-e3c8-8009-8caf-879ed1c00c0d"


@pytest.mark.parametrize(
    "foreign",
    [UUID("0d161a14-e3c8-4093-8af8-7cf68e000c0d"), UUID("0d161a14-e3c8-8093-8af8-7cf68e000000")],
    ids=["version 4", "version 8"],
)
def test_a_uuid_from_elsewhere_is_no_id(client: Client, foreign: UUID) -> None:
    """Dropping some of its bits would give a task a wrong age, and another UUID."""
    with pytest.raises(InvalidInput, match="not a UUID that coordq has made"):
        uuid_to_id(foreign)
    with pytest.raises(TaskNotFound, match="coordq did not make this UUID"):
        client.tasks.get(foreign)
    with pytest.raises(InvalidOption, match=r"coordq\.new_uuid\(\)"):
        client.tasks.enqueue("fail", id=foreign)


def test_a_chosen_uuid_is_that_of_the_task(client: Client) -> None:
    """Both forms are the same idempotency key."""
    chosen = new_uuid(2)

    handle = own_uuid.options(id=chosen).enqueue(client)
    again = client.tasks.enqueue_many([("own_uuid", {}, {"id": str(chosen)})])
    client.tasks.enqueue("own_uuid", id=handle.id)
    after = client.tasks.enqueue("own_uuid", id=(later := new_uuid()), depends_on=chosen)

    assert handle.uuid == again[0].uuid == handle.describe().uuid == chosen
    assert (after.uuid, after.describe().state) == (later, "waiting")
    assert client.tasks.count().count == 2
    with pytest.raises(InvalidInput):
        client.tasks.enqueue("own_uuid", depends_on=uuid4())


@pytest.mark.parametrize("form", FORMS.values(), ids=list(FORMS))
def test_the_client_takes_the_uuid_for_the_id(client: Client, form: Callable[[UUID], Any]) -> None:
    """It goes into the names of keys, so a method that forgot to convert it would find nothing."""
    tasks = client.tasks
    done, asking, failed = (task.enqueue(client) for task in (own_uuid, ask, fail))
    run_burst(client, agent)
    uuid = form(done.uuid)

    assert tasks.result(uuid) == str(done.uuid)
    assert tasks.logs(uuid) == tasks.logs(done.id) != []
    assert [task.id for task in tasks.follow(uuid)] == [done.id]
    assert next(tasks.stream(uuid)).task_id == done.id
    assert tasks.steps(uuid) == tasks.steps(done.id) != []
    assert tasks.preview_retry(uuid, from_step="uuid").from_step == "uuid"
    assert "go" in tasks.why(form(asking.uuid))
    assert len(tasks.approvals(form(asking.uuid))) == 1
    tasks.reject(form(asking.uuid))
    assert tasks.claim(form(tasks.enqueue("x").uuid), me="me").name == "x"
    assert client.dead_letters.requeue(form(failed.uuid)) == 1
    assert tasks.cancel(form(failed.uuid)).id == failed.id
    assert tasks.retry(form(failed.uuid)).state == "ready"


def test_a_handler_waits_for_uuids(client: Client) -> None:
    """Those of its children, too."""
    with InProcessWorker(client, agent):
        assert parent.enqueue(client).result(30)


def test_flows_take_uuids(client: Client) -> None:
    """Their ids have the same form as those of tasks."""
    flow = Flow("f")
    flow.task(own_uuid, key="first")
    more = Flow("more")
    more.task(own_uuid, key="second")
    flows = client.flows
    handle = flows.run(flow)

    first = id_to_uuid(flows.get(handle.uuid).nodes[0].id)
    added = flows.add_tasks(handle.uuid, more, after=first)
    assert "second" in flows.graph(handle.uuid)
    assert flows.cancel(handle.uuid).state == "cancelled"
    flows.retry(handle.uuid)
    run_burst(client, agent)

    assert flows.result(handle.uuid) == {"second": str(id_to_uuid(added["second"]))}
    assert len(list(flows.follow(handle.uuid))) == 1
    flows.delete(handle.uuid)
    assert flows.list() == []


def test_commands_take_uuids(client: Client, redis_url: str) -> None:
    """They print the usual id."""
    shell = Shell(redis_url, client.namespace)
    chosen = str(new_uuid())
    task_id = shell.line("enqueue", "x", "--id", chosen)
    after = shell.line("enqueue", "x", "--after", chosen)

    assert task_id == uuid_to_id(chosen)
    assert client.tasks.get(after).state == "waiting"
    assert json.loads(shell.line("why", chosen, "--json"))["id"] == task_id
    assert task_id in shell.line("task", "events", "--id", chosen, "--since", "1h", "--json")
    assert task_id in shell.line("cancel", chosen)


@pytest.mark.long
def test_the_dashboard_finds_a_task_by_its_uuid(client: Client, redis_url: str) -> None:
    """People paste it into the search box."""
    pytest.importorskip("uvicorn")
    handle = client.tasks.enqueue("x")

    with closing(DashboardProcess(f"{redis_url}?ns={client.namespace}")) as dashboard:
        cookie = dashboard.start().cookie()
        assert handle.id in dashboard.content(f"/tasks/show?id={handle.uuid}", cookie)
