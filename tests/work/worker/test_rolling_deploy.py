"""Workers with two versions of the code side by side, and typed values between real workers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Client, Flow, connect
from coordq.engine import keys
from coordq.errors import TaskFailed
from coordq.work.worker.child.claiming.rerouter import code_version
from tests.lua_keys import lua_key
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration


CODE = """
import asyncio, os
from pydantic import BaseModel, Field
from coordq import Agent
agent = Agent("shop")

class Order(BaseModel):
    amount: int = Field(1, alias="orderAmount")

@agent.task(max_attempts=1)
async def ship(ctx, {parameters}):
    while gate and not os.path.exists(gate):
        await asyncio.sleep(0.02)
    return ["{name}", ctx.attempt]

@agent.task
async def double(order: Order) -> Order:
    return Order(orderAmount=order.amount * 2)

@agent.task
async def delegate(ctx) -> Order:
    return await ctx.wait_for(await ctx.spawn(double, dict(order=Order(orderAmount=500))))
"""
PARAMETERS = {
    "old": "to: str = '', size: int = 0, fax: str = '', gate: str = ''",
    "new": "to: str, size: list[int] = [], note: str = '', gate: str = ''",
}
NEW_CALL = {"to": "a", "note": "b"}


@pytest.fixture(scope="module")
def client(redis_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    """A client of two old workers and a new one, with one slot each."""
    with ExitStack() as stack:
        for name in ("old", "old", "new"):
            folder = tmp_path_factory.mktemp(name)
            (folder / "tester.py").write_text(CODE.format(name=name, parameters=PARAMETERS[name]))
            worker = WorkerProcess(folder, redis_url, "rolling", processes=1, concurrency=1)
            stack.enter_context(worker)
        client = stack.enter_context(connect(redis_url, namespace="rolling"))
        wait_until(
            lambda: sum(bool(one.info["code_version"]) for one in client.workers.list()) == 3,
            what="three registered workers",
        )
        yield client


@pytest.mark.quick
@pytest.mark.parametrize(
    ("args", "version"),
    [
        pytest.param(NEW_CALL, "new", id="new optional argument"),
        pytest.param({}, "old", id="new required argument"),
        pytest.param({"to": "a", "fax": "b"}, "old", id="removed argument"),
        pytest.param({"to": "a", "size": [1]}, "new", id="new type"),
        pytest.param({"to": "a", "size": 1}, "old", id="old type"),
    ],
)
def test_the_version_that_can_read_a_task_runs_it(client: Client, args: Any, version: str) -> None:
    """At its first and only attempt, whoever claims it first."""
    handles = [client.tasks.enqueue("ship", args) for _ in range(10)]

    assert [one.result(timeout=60) for one in handles] == [[version, 1]] * 10


def test_what_no_version_can_read_is_a_dead_letter(client: Client) -> None:
    """Workers with the same code count as one version, and `why` says that all were asked."""
    handle = client.tasks.enqueue("ship", {"note": "b", "fax": "c"})

    with pytest.raises(TaskFailed, match="invalid-arguments"):
        handle.result(timeout=60)
    why = client.tasks.why(handle.id)
    assert "No live worker could read its arguments (versions of the code tried: 2)" in why


def test_a_task_waits_for_a_busy_version(client: Client, tmp_path: Path) -> None:
    """`why` says so; and it pays its rate limit once, or it would wait for a day."""
    gate = tmp_path / "gate"
    client.limits.set("carrier", rate="2/d", burst=2)
    args = NEW_CALL | {"gate": str(gate)}
    handles = [client.tasks.enqueue("ship", args, limits=["carrier"]) for _ in range(2)]
    wait_until(
        lambda: any("another version" in client.tasks.why(one.id) for one in handles),
        what="a task that is rerouted",
    )
    gate.touch()

    assert [one.result(timeout=60) for one in handles] == [["new", 1]] * 2


@pytest.mark.long
def test_a_task_waits_for_a_version_that_restarts(
    redis_url: str, namespace: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Its only worker is away during a deploy. Once its time is over, nothing waits for it."""

    def worker(name: str) -> WorkerProcess:
        folder = tmp_path_factory.mktemp(name)
        (folder / "tester.py").write_text(CODE.format(name=name, parameters=PARAMETERS[name]))
        return WorkerProcess(folder, redis_url, namespace, processes=1, concurrency=1)

    with connect(redis_url, namespace=namespace) as client, worker("old"):
        with worker("new") as new:
            new.stop()
        handle = client.tasks.enqueue("ship", NEW_CALL)
        wait_until(lambda: "another version" in client.tasks.why(handle.id), what="the reroute")
        with worker("new") as new:
            assert handle.result(timeout=60) == ["new", 1]
            new.stop()

        key = lua_key(keys.root(namespace, 0), "code-versions")
        assert client.engine.execute(0, "TTL", key) > 600
        for version in client.engine.execute(0, "ZRANGE", key, 0, -1):
            client.engine.execute(0, "ZADD", key, 1, version)
        with pytest.raises(TaskFailed, match="invalid-arguments"):
            client.tasks.enqueue("ship", NEW_CALL).result(timeout=60)


def test_another_order_in_a_tuple_is_another_version() -> None:
    """Workers that count as one version never pass a task to each other."""
    old, new = Agent("shop"), Agent("shop")

    @old.task(name="ship")
    def before(item: tuple[int, str]) -> None: ...

    @new.task(name="ship")
    def after(item: tuple[str, int]) -> None: ...

    assert code_version([old], []) != code_version([new], [])


def test_an_alias_survives_spawn_and_the_edges_of_a_flow(client: Client) -> None:
    """Arguments and results are written in one form, so that one can become the other."""
    flow = Flow("orders")
    flow.task("double", {"order": flow.task("delegate")}, key="last")

    assert client.flows.run(flow).result(timeout=60)["last"] == {"orderAmount": 2000}
