"""The ways to enqueue the task of a case."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import coordq
from coordq import Flow
from tests.fixtures.commands import Shell
from tests.waiting import wait_until
from tests.work.pairs.handlers import arguments, call_options, declare, read_case


class Refusal(Exception):
    """A command or a server has refused the task."""


@dataclass
class Producer:
    """What the ways need."""

    client: coordq.Client
    url: str


class Ways:
    """Each public method enqueues the task, or raises CoordqError or Refusal."""

    def __init__(self, producer: Producer, folder: Path) -> None:
        self._producer = producer
        self._client = producer.client
        self._folder = folder
        self._name = folder.name
        self._function = declare(read_case(folder), folder)
        self._args = arguments(folder)
        self._options = call_options(folder)

    def delay(self) -> None:
        self._function.options(**self._options).delay(**self._args)

    def delay_async(self) -> None:
        asyncio.run(self._function.options(**self._options).delay_async(**self._args))

    def typed_enqueue(self) -> None:
        self._function.options(**self._options).enqueue(self._client, **self._args)

    def by_name(self) -> None:
        self._client.tasks.enqueue(self._name, self._args, **self._options)

    def many(self) -> None:
        items: Any = [("echo", {"value": 1}), (self._name, self._args, self._options)]
        self._client.tasks.enqueue_many(items)

    def with_signal(self) -> None:
        item = self._function.options(**self._options).item(**self._args)
        self._client.tasks.signal_with_start(item, "start", "value")

    def depends_on(self) -> None:
        earlier = self._client.tasks.enqueue("echo", {"value": 1})
        self._client.tasks.enqueue(self._name, self._args, depends_on=earlier, **self._options)

    def command(self) -> None:
        flags = [_flag(option, value) for option, value in self._options.items()]
        self._run_command("enqueue", self._name, "--args", json.dumps(self._args), *flags)

    def _run_command(self, *words: str) -> None:
        result = Shell(self._producer.url, self._client.namespace)(*words)
        if result.exit_code:
            raise Refusal(result.stderr)

    def plan(self) -> None:
        with self._client.plans.open(self._name, me="operator") as plan:
            plan.add("item", task=self._name, args=self._args)
            plan.start("item", **self._options)

    def plan_run(self) -> None:
        self._write_plan()
        self._client.plans.run(self._name)

    def plan_run_in_task(self) -> None:
        self._write_plan()
        self._client.tasks.enqueue("planner", {"plan": self._name})

    def _write_plan(self) -> None:
        as_json = json.dumps(self._options, default=lambda backoff: backoff._ceiling(1))
        options = json.loads(as_json)
        with self._client.plans.open(self._name, me="operator") as plan:
            plan.add("item", task=self._name, args=self._args, options=options)

    def spawn(self) -> None:
        self._client.tasks.enqueue("parent", {"folder": str(self._folder)})

    detached_spawn = spawn_after = spawn  # the parent reads its row

    def spawn_in_flow(self) -> None:
        self._run_flow(lambda flow: flow.task("parent", {"folder": str(self._folder)}))

    def _run_flow(self, add_nodes: Callable[[Flow], object]) -> None:
        flow = Flow(self._name)
        add_nodes(flow)
        self._client.flows.run(flow)

    def flow(self) -> None:
        self._run_flow(lambda flow: flow.task(self._function, self._args, **self._options))

    def flow_by_name(self) -> None:
        def add_nodes(flow: Flow) -> None:
            # The key of its limit is known only when the first node has ended.
            account = flow.task("echo", {"value": self._args["account"]})
            flow.task(self._name, self._args | {"account": account}, **self._options)

        self._run_flow(add_nodes)

    def flow_file(self) -> None:
        path = self._folder / "flow.json"
        tasks = {self._name: {"args": self._args}}
        path.write_text(json.dumps({"name": self._name, "tasks": tasks}))
        self._run_command("flow", "run", str(path))

    def map(self) -> None:
        def add_nodes(flow: Flow) -> None:
            flow.map(self._name, flow.task("echo", {"value": [self._args]}), **self._options)

        self._run_flow(add_nodes)

    def fallback(self) -> None:
        self._run_flow(lambda flow: flow.task("refuse", fallback=(self._name, self._args)))

    def callback(self) -> None:
        def add_nodes(flow: Flow) -> None:
            flow.task("echo", {"value": 1})
            flow.on_success(self._name, self._args, **self._options)

        self._run_flow(add_nodes)

    def schedule(self) -> None:
        schedules = self._client.schedules
        # If the machine stalls until after the start, the first run would be a day later.
        while True:
            start = datetime.now(UTC) + timedelta(seconds=0.5)
            options = {"every": "1d", "start": start, **self._options}
            view = schedules.add(self._name, self._function, self._args, **options)
            if view.fired or (view.next_ms or 0) < (start.timestamp() + 60) * 1000:
                return

    def triggered_schedule(self) -> None:
        schedules = self._client.schedules
        schedules.add(self._name, self._name, self._args, every="1d", paused=True, **self._options)
        schedules.trigger(self._name)

    # The servers run in this process, because a process for each would double the time.

    def http(self) -> None:
        from coordq.interfaces.http import AccessRules, create_app
        from tests.interfaces.http.api_setup import CALLERS, client_for

        async def post() -> str:
            async with (
                coordq.connect_async(self._producer.url) as client,
                client_for(create_app(client, access=AccessRules(CALLERS))) as http,
            ):
                return (await http.post(f"/tasks/{self._name}", json={"args": self._args})).text

        self._check_answer(asyncio.run(post()))

    def mcp(self) -> None:
        import mcp

        from coordq.interfaces.mcp.server import ToolServer

        async def call() -> str:
            server = ToolServer(lambda: coordq.connect_async(self._producer.url), read_only=False)
            arguments = {"name": self._name, "args": self._args}
            async with mcp.Client(server._server) as client:
                answer = await client.call_tool("task_enqueue", arguments)
            await server.close()
            return str(answer.content)

        self._check_answer(asyncio.run(call()))

    def a2a(self) -> None:
        from tests.interfaces.a2a import test_a2a_app as app

        # A worker registers its agents just after it is ready.
        if not read_case(self._folder).is_enqueued_first:
            wait_until(lambda: self._name in {agent.name for agent in self._client.agents.list()})

        async def send() -> str:
            message = app.sending({"data": self._args}, metadata={"skill": self._name})
            async with app.served(self._producer.url) as http:
                return (await http.post(f"/agents/{self._name}", json=message)).text

        self._check_answer(asyncio.run(send()))

    def _check_answer(self, answer: str) -> None:
        """Looks for the id of a task, since a list may miss one that is changing its state."""
        if not re.search(r'"id": ?"[0-9a-v]{22}"', answer):
            raise Refusal(answer)


def _flag(option: str, value: Any) -> str:
    match option:
        case "force":
            return "--force"
        case "backoff":
            value = value._ceiling(1)
        case "capabilities":
            option, value = "capability", value[0]
        case "limits":
            option, value = "limit", value[0]
        case "headers":
            option, value = "header", "=".join(*value.items())
        case "at":
            value = datetime.fromtimestamp(value, UTC).isoformat()
    return f"--{option.replace('_', '-')}={value}"
