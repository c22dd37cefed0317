"""A task gets every declared option, however it is enqueued."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Agent, Backoff, Context, Flow
from coordq.errors import CoordqError
from coordq.testing import InProcessWorker
from coordq.work.tasks.options.spec import TaskSpec
from coordq.work.tasks.options.table import NAMES
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

for _package in ("a2a", "mcp", "jinja2", "httpx"):
    pytest.importorskip(_package)

from tests.interfaces.policy.ways_in import (  # noqa: E402
    COMMANDS,
    NetworkCaller,
    TokenServerProcess,
)

pytestmark = pytest.mark.integration

OPTIONS: dict[str, Any] = {
    "queue": "mail",
    "priority": "high",
    "delay": 600,
    "max_attempts": 2,
    "backoff": Backoff.fixed(7),
    "timeout": 11,
    "expires": 1200,
    "total_timeout": 3600,
    "estimate": 3,
    "result_ttl": 99,
    "role": "clerk",
    "capabilities": ("smtp",),
    "on_full": "reject",
    "on_full_timeout": 4,
    "headers": {"team": "post"},
    "force": True,
    "limits": ("smtp", "domain:{domain}", "user:{user}"),
    "cost": 2,
    "tenant": "acme",
    "budget": 500,
}
UNIQUE: dict[str, Any] = {"unique": "key:{user}", "unique_for": 900, "on_duplicate": "reject"}


class Track(coordq.Middleware):
    def on_end(self, task: coordq.Task) -> None: ...


office = Agent("office", role="clerk", capabilities=["smtp"], middleware=[Track()])
starter = Agent("starter")


def _deliver(user: int, domain: str = "example.org") -> None: ...


ARGS = {"user": "07"}
"""Each way in has to fill the keys with the number that the handler will get."""


FUNCTIONS = {
    "deliver": office.task(name="deliver", **OPTIONS)(_deliver),
    "deliver_once": office.task(name="deliver_once", **OPTIONS, **UNIQUE)(_deliver),
}


@starter.task(max_attempts=1)
async def spawn(ctx: Context, name: str) -> None:
    await ctx.spawn(name, ARGS, key="child")


@starter.task
async def one_item() -> list[Any]:
    return [ARGS]


@dataclass
class Entrances:
    """Each public method enqueues a task. The answer of a server or a command is returned."""

    _url: str
    _client: coordq.Client
    _shell: Shell
    _caller: NetworkCaller
    _folder: Path

    def client(self, name: str) -> None:
        self._client.tasks.enqueue(name, ARGS)

    def async_client(self, name: str) -> None:
        async def enqueue() -> None:
            async with coordq.connect_async(self._url) as client:
                await client.tasks.enqueue(name, ARGS)

        asyncio.run(enqueue())

    def bulk(self, name: str) -> None:
        self._client.tasks.enqueue_many([(name, ARGS)])

    def depends_on(self, name: str) -> None:
        self._client.tasks.enqueue(name, ARGS, depends_on=[one_item.enqueue(self._client).id])

    def command(self, name: str) -> str:
        return self._shell("enqueue", name, "user=7").stderr

    def command_with_file(self, name: str) -> str:
        return self._shell("enqueue", name, "--file", "-", input=json.dumps(ARGS)).stderr

    def spawn(self, name: str) -> None:
        spawn.run(self._client, name)

    def spawn_in_flow(self, name: str) -> None:
        flow = Flow("f")
        flow.task(spawn, {"name": name})
        parent = self._client.flows.run(flow).describe().nodes[0]
        self._client.tasks.result(parent.id, timeout=60)

    def flow(self, name: str) -> None:
        flow = Flow("f", queue="overruled")
        flow.task(name, ARGS)
        self._client.flows.run(flow)

    def map_over_result(self, name: str) -> None:
        flow = Flow("f")
        flow.map(name, flow.task(one_item))
        self._client.flows.run(flow)

    def flow_file(self, name: str) -> str:
        path = self._folder / "flow.json"
        path.write_text(json.dumps({"name": "f", "tasks": {name: {"args": ARGS}}}))
        return self._shell("flow", "run", str(path)).stderr

    def schedule(self, name: str) -> None:
        self._client.schedules.add(name, name, ARGS, every="1h")
        self._client.schedules.trigger(name)

    def plan(self, name: str) -> None:
        with self._client.plans.open(name, me="operator") as plan:
            plan.update({"item": {"task": name, "args": ARGS}})
            plan.start("item")

    def mcp(self, name: str) -> str:
        return self._caller.mcp("task_enqueue", name=name, args=ARGS)

    def mcp_plan(self, name: str) -> str:
        items = {"item": {"task": name, "args": ARGS}}
        return self._caller.mcp("plan_edit", plan=f"mcp-{name}", items=items, start=["item"])

    def a2a(self, name: str) -> str:
        return self._caller.message(name, ARGS)

    def http(self, name: str) -> str:
        return self._caller.post(f"/tasks/{name}", args=ARGS)


WAYS = [name for name in vars(Entrances) if not name.startswith("_")]
HOLD_UNIQUE_KEYS = {
    *("client", "async_client", "bulk", "command", "command_with_file", "spawn"),
    *("mcp", "http"),
}


@pytest.fixture(scope="module", params=[1, 2], ids=["one shard", "two shards"])
def fleet(
    request: pytest.FixtureRequest, redis_url: str, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[coordq.Client, Entrances]]:
    """The workers of the tasks have stopped. One worker runs the tasks that start them."""
    namespace = f"ways-{coordq.new_id()}"
    url = f"{redis_url}?ns={namespace}&shards={request.param}"
    with ExitStack() as stack:
        client = stack.enter_context(coordq.connect(url))
        with InProcessWorker(client, office):
            wait_until(client.agents.list, what="the agent")
        stack.enter_context(InProcessWorker(client, starter, queues=["default", "mail"]))
        servers = {}
        for name in ("mcp", "a2a", "http"):
            server = TokenServerProcess(tmp_path_factory.mktemp(name), url, *COMMANDS[name])
            servers[name] = stack.enter_context(server)
        caller = NetworkCaller(servers, "writer")
        shell = Shell(redis_url, namespace)
        yield client, Entrances(url, client, shell, caller, tmp_path_factory.mktemp("files"))


def declared_part(spec: TaskSpec) -> TaskSpec:
    """Removes what says where a task came from."""
    headers = {name: spec.headers[name] for name in ("team", "coordq-on-end")}
    origin: dict[str, Any] = {"flow": "", "parent": "", "schedule": "", "depends_on": ()}
    return replace(spec, **origin, job="", delay_ms=0, depth=0, plan_tasks=(), headers=headers)


def release_unique_keys(client: coordq.Client) -> None:
    """Does what the end of `unique_for` would do."""
    for key in client.engine.execute(0, "KEYS", f"*{client.namespace}*:unique:*"):
        client.engine.execute(0, "DEL", key)


def test_the_tasks_declare_every_option() -> None:
    """A new option has to join the test below."""
    assert {*OPTIONS, *UNIQUE} == set(NAMES) - {"id", "at", "assignee"}  # no decorator has these


@pytest.mark.parametrize("name", FUNCTIONS)
@pytest.mark.parametrize("way", WAYS)
def test_every_way_in_stores_the_same_task(
    fleet: tuple[coordq.Client, Entrances], way: str, name: str
) -> None:
    """Where a unique key cannot be held, the call is refused with the option's name."""
    client, entrances = fleet
    release_unique_keys(client)
    expected = FUNCTIONS[name].enqueue(client, 7).describe()
    assert expected.spec.limits == ("smtp", "domain:example.org", "user:7")
    release_unique_keys(client)
    earlier = {task.id for task in client.tasks.list(name=name, limit=1000)}

    def new_tasks() -> list[str]:
        scheduled = client.tasks.list(name=name, state="scheduled", limit=1000)
        return [task.id for task in scheduled if task.id not in earlier]

    try:
        answer = getattr(entrances, way)(name)
    except CoordqError as error:
        answer = error.message

    holds_keys = way in HOLD_UNIQUE_KEYS or (way == "a2a" and client.engine.shards == 1)
    if name == "deliver_once" and not holds_keys:
        assert "unique" in answer
        assert not new_tasks()
    else:
        (task_id,) = wait_until(new_tasks, what=f"a task, after the answer {answer}")
        assignee = "office" if way == "a2a" else ""  # its address is that of an agent
        stored = declared_part(client.tasks.get(task_id).spec)
        assert stored == replace(expected.spec, assignee=assignee)
