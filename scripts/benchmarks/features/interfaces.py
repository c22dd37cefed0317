"""Rows of the command line, HTTP, MCP, A2A, metrics and the dashboard.

Only the server counts, and not the client that sends it requests.
"""

from __future__ import annotations

import json
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import cache, partial
from http import HTTPStatus
from http.client import HTTPConnection
from typing import Any, Final

from benchmarks.coordination.ports import reserve_ports
from benchmarks.features.plans import create_plan, layered_items
from benchmarks.features.service import Service
from benchmarks.features.testbed import APPS, COORDQ, Testbed, unique
from benchmarks.features.timing import Case, Side

FLOORS: Final = (sys.executable, "-P", APPS / "floors.py")
TOKEN: Final = secrets.token_hex()
COMMANDS: Final = {
    "enqueue": "enqueue ship text=a --queue=unserved",
    "list": "list",
    "list_search": "list --search=nowhere",
    "show": "show {done}",
    "why": "why {waiting}",
    "doctor": "doctor",
    "queue_list": "queue list",
    "dead_letters": "dead-letter list",
}
TOOLS: Final[dict[str, dict[str, Any]]] = {
    "task_result": {"id": "{done}"},
    "task_list": {},
    "task_why": {"id": "{waiting}"},
    "agent_list": {},
    "task_enqueue": {"name": "ship", "args": {"text": "a"}, "queue": "unserved"},
}
PAGES: Final = {
    "overview": "/",
    "tasks": "/tasks",
    "search": "/tasks?q=nowhere",
    "task": "/tasks/show?id={waiting}",
    "queues": "/queues",
    "dead_letters": "/dead-letters",
    "workers": "/workers",
    "agents": "/agents",
    "statistics": "/statistics",
}
TARGETS: Final = {
    "cli.doctor/100-tasks": 5,
    "cli.doctor/200000-tasks": 5,
    "cli.list_search/200000-tasks": 30,
    "dashboard.search/200000-tasks": 400,
    "dashboard.queues/200000-tasks": 30,
    "dashboard.dead_letters/200000-tasks": 30,
    "dashboard.plan/1000-items": 30,
}
"""The commands and pages that may cost more than the others."""


def interfaces(bed: Testbed) -> Iterator[Case]:
    """Each interface with few and with many tasks in Redis, and with a small and a large plan."""
    servers = Frontends(bed)
    for option in ("version", "help"):
        ours = Side("coordq", partial(_run, *COORDQ, f"--{option}"), None)
        yield Case(f"cli.{option}/0", 0.5, ours, servers.ping)
    start = partial(_run, *COORDQ, "worker", APPS / "shop.py", "--burst", "--processes=1")
    yield Case("cli.worker/0", 8, bed.ours(start), servers.ping, is_long=True)
    yield from _beside_tasks(servers, 100)
    yield servers.http_enqueue("100kB", bed.text(100_000))
    yield servers.a2a_send("50kB", bed.text(50_000))
    yield from _beside_tasks(servers, 200_000)
    for nominal in (10, 1000):
        yield from _on_plan(servers, nominal)


def _run(*words: object) -> None:
    done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
    has_findings = "doctor" in words and done.returncode == 1
    assert done.returncode == 0 or has_findings, done.stderr


def _listens(service: Service) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", service.port)) == 0


def _call_mcp(server: Service, method: str, **params: object) -> Any:
    server.send({"jsonrpc": "2.0", "id": unique(), "method": method, "params": params})
    while "id" not in (reply := server.receive()):
        pass  # a notification
    assert not reply.get("result", {"isError": True}).get("isError"), reply
    return reply["result"]


def _start_mcp(server: Service) -> bool:
    client = {"name": "bench", "version": "1"}
    _call_mcp(
        server, "initialize", protocolVersion="2025-06-18", capabilities={}, clientInfo=client
    )
    server.send({"jsonrpc": "2.0", "method": "notifications/initialized"})
    return True


def _call_tool(server: Service, name: str, arguments: dict[str, Any]) -> Any:
    return _call_mcp(server, "tools/call", name=name, arguments=arguments).get("structuredContent")


class Frontends:
    """coordq's servers and their floors."""

    def __init__(self, bed: Testbed) -> None:
        self.bed = bed
        self.worker = bed.worker("shop", "--queues=default", until="ship")
        self.api, self.a2a, self.metrics, self.dashboard = (
            self._web_server(*COORDQ, name, "--port")
            for name in ("api", "a2a", "metrics", "dashboard")
        )
        self.mcp = bed.service(lambda: [*COORDQ, "mcp", "--me=ann"], _start_mcp)
        self._web_floor = self._web_server(*FLOORS, "web")
        self._a2a_floor = self._web_server(*FLOORS, "a2a")
        self._cookie = ""

        self.ping = bed.theirs("Python, click and a PING", partial(_run, *FLOORS, "ping"))
        mcp_floor = bed.service(lambda: [*FLOORS, "mcp"], _start_mcp)
        call = partial(_call_tool, mcp_floor, "enqueue", {"name": "ship", "args": {"text": "a"}})
        self.tool = bed.theirs("the MCP SDK and an XADD", call, mcp_floor, counts_caller=False)
        bed.raw.set("task", json.dumps({"state": "succeeded", "result": bed.text(120)}))
        for number in range(50):
            bed.raw.hset(f"row{number}", mapping={column: bed.words(2) for column in "abcdefgh"})

    def _web_server(self, *words: object) -> Service:
        [port] = reserve_ports(1, self.bed)  # the server may start minutes later
        env = {"COORDQ_TOKEN": TOKEN}
        return self.bed.service(lambda: [*words, port], _listens, port=port, env=env)

    def requests(
        self, server: Service, path: str, body: Callable[[], object] | None = None, times: int = 1
    ) -> bytes:
        """Sends requests on one connection, and returns the last answer."""
        headers = {
            "Authorization": f"Bearer {TOKEN}",
            "Cookie": self._cookie,
            "Content-Type": "application/json",
            "A2A-Version": "1.0",
            "X-Coordq-Version": "none",  # as an open page of the dashboard asks for its content
        }
        with closing(HTTPConnection("127.0.0.1", server.port)) as connection:
            while times:
                data = json.dumps(body()).encode() if body else None
                connection.request("POST" if body else "GET", path, data, headers)
                response = connection.getresponse()
                content = response.read()
                assert response.status < HTTPStatus.MULTIPLE_CHOICES, (response.status, content)
                times -= response.status != HTTPStatus.NO_CONTENT  # which means "still reading"
        return content

    def web_floor(self, title: str, path: str, *request: Any) -> Side:
        """Returns requests to the bare Starlette application."""
        call = partial(self.requests, self._web_floor, path, *request)
        return self.bed.theirs(f"Starlette and {title}", call, self._web_floor, counts_caller=False)

    def served(self, call: Callable[[], object], *servers: Service) -> Side:
        """Returns coordq's side of a row in which only servers count."""
        return self.bed.ours(call, *servers, counts_caller=False)

    def http_enqueue(self, label: str, text: str) -> Case:
        def body() -> object:
            return {"args": {"text": text}, "options": {"delay": "1d"}}

        ours = self.served(partial(self.requests, self.api, "/tasks/ship", body, 50), self.api)
        ours = replace(ours, prepare=self.worker.start)  # which declares the task
        floor = self.web_floor("an XADD", "/enqueue", body, 50)
        return Case(f"http.enqueue/{label}", 9, ours, floor, units=50)

    def a2a_send(self, label: str, text: str) -> Case:
        def body() -> object:
            message = {"messageId": unique(), "role": "ROLE_USER", "parts": [{"text": text}]}
            params = {"message": message | {"metadata": {"skill": "ship"}}}
            return {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": params}

        def send(server: Service) -> None:
            assert b"COMPLETED" in self.requests(server, "/agents/shop/", body, 20)

        ours = self.served(partial(send, self.a2a), self.worker, self.a2a)
        call = partial(send, self._a2a_floor)
        floor = self.bed.theirs(
            "the A2A SDK and an XADD", call, self._a2a_floor, counts_caller=False
        )
        return Case(f"a2a.send/{label}", 7.5, ours, floor, units=20)

    def command(self, name: str, line: Callable[[], str], target: float = 3) -> Case:
        ours = self.bed.ours(lambda: _run(*COORDQ, *line().split()), prepare=line)
        return Case(name, TARGETS.get(name, target), ours, self.ping, is_long=True)

    def page(self, name: str, path: Callable[[], str]) -> Case:
        """Returns the row of one request that the dashboard's caches cannot answer."""

        def load_and_let_expire() -> None:
            from coordq.interfaces.dashboard.cache import KEEP_MAX_S
            from coordq.interfaces.dashboard.page import KEEP_S

            self._log_in()
            address, began = path(), time.monotonic()
            self.requests(self.dashboard, address)
            kept_s = min(max(KEEP_S, 3 * (time.monotonic() - began)), KEEP_MAX_S)
            time.sleep(kept_s + 0.05)

        ours = self.served(lambda: self.requests(self.dashboard, path()), self.dashboard)
        ours = replace(ours, prepare=load_and_let_expire)
        floor = self.web_floor("a table of 50 hashes", "/table")
        return Case(name, TARGETS.get(name, 15), ours, floor, is_long=True)

    def _log_in(self) -> None:
        with closing(HTTPConnection("127.0.0.1", self.dashboard.port)) as connection:
            connection.request("POST", "/", f"token={TOKEN}")
            self._cookie = connection.getresponse().headers["Set-Cookie"].partition(";")[0]


def _beside_tasks(servers: Frontends, nominal: int) -> Iterator[Case]:
    bed, tasks = servers.bed, servers.bed.client.tasks
    label, size, text = f"{nominal}-tasks", bed.size(nominal), bed.text(120)
    args, file = {"text": text}, bed.folder / "tasks.jsonl"

    @cache
    def write_file() -> None:
        servers.worker.start()
        file.write_text(f"{json.dumps(args)}\n" * (size // 2))

    enqueue_file = partial(_run, *COORDQ, "enqueue", "ship", "--queue=unserved", f"--file={file}")

    @cache
    def fill() -> dict[str, str]:
        """Adds ready, scheduled, tenants', failed and succeeded tasks. Returns two of their IDs."""
        write_file()
        if sum(queue.enqueued for queue in bed.client.queues.list()) < size // 2:
            enqueue_file()  # its own row was not selected
        queues = list(enumerate(f"queue{number % 20}" for number in range(size // 5)))
        tasks.enqueue_many(("ship", args, {"queue": q, "delay": 86_400 + n}) for n, q in queues)
        tasks.enqueue_many(("ship", args, {"queue": q, "tenant": f"t{n % 499}"}) for n, q in queues)
        tasks.enqueue_many([("refuse", {})] * (size // 100))
        done = tasks.enqueue_many([("ship", args, {"result_ttl": "1h"})] * (1 + size // 11))[-1]
        done.result()
        return {"done": done.id, "waiting": tasks.enqueue("ship", queue="unserved").id}

    def with_ids(template: str) -> str:
        return template.format_map(fill())

    def filled(case: Case) -> Case:
        return replace(case, ours=replace(case.ours, prepare=fill))

    def call_tool(name: str) -> None:
        arguments = TOOLS[name] | (
            {"id": with_ids(TOOLS[name]["id"])} if "id" in TOOLS[name] else {}
        )
        _call_tool(servers.mcp, name, arguments)

    def get_task() -> None:
        servers.requests(servers.api, with_ids("/tasks/{done}"), times=50)

    ours = bed.ours(enqueue_file, prepare=write_file)
    floor = bed.theirs("Python and a pipeline of XADD", partial(_run, *FLOORS, "bulk", file))
    yield Case(f"cli.bulk/{label}", 4, ours, floor, units=size // 2, is_long=True)
    for name, line in COMMANDS.items():
        yield servers.command(f"cli.{name}/{label}", partial(with_ids, line))
    ours = servers.served(partial(servers.requests, servers.metrics, "/metrics"), servers.metrics)
    floor = servers.web_floor("a table of 50 hashes", "/table")
    yield filled(Case(f"metrics.scrape/{label}", 20, ours, floor))
    for name, path in PAGES.items():
        yield servers.page(f"dashboard.{name}/{label}", partial(with_ids, path))
    ours = servers.served(get_task, servers.api)
    floor = servers.web_floor("a GET", "/get", None, 50)
    yield filled(Case(f"http.get/{label}", 9, ours, floor, units=50))
    # The rows that add tasks come last, so that the others see the number in their names.
    for name in TOOLS:
        ours = servers.served(partial(call_tool, name), servers.mcp)
        target = 6.5 if name == "agent_list" else 4.5
        yield filled(Case(f"mcp.{name}/{label}", target, ours, servers.tool, calls=10))
    yield filled(servers.http_enqueue(label, text))
    yield filled(servers.a2a_send(label, text))


def _on_plan(servers: Frontends, nominal: int) -> Iterator[Case]:
    bed, label = servers.bed, f"{nominal}-items"

    @cache
    def plan() -> str:
        bed.client.agents.register("ann", ttl="1h")
        return create_plan(bed, layered_items(bed, bed.size(nominal)))

    def show() -> None:
        _call_tool(servers.mcp, "plan_show", {"plan": plan()})

    def edit() -> None:
        items = {unique(): {"title": bed.words(5)}}
        _call_tool(servers.mcp, "plan_edit", {"plan": plan(), "items": items})

    def claim() -> None:
        token = _call_tool(servers.mcp, "task_claim", {"plan": plan()})["token"]
        _call_tool(servers.mcp, "task_finish", {"token": token, "result": "done"})

    def add_free_items() -> None:
        for _ in range(3):
            edit()

    two_calls = replace(servers.tool, call=lambda: [servers.tool.call() for _ in range(2)])
    for call, prepare, floor in (
        (show, plan, servers.tool),
        (edit, plan, servers.tool),
        (claim, add_free_items, two_calls),
    ):
        ours = replace(servers.served(call, servers.mcp), prepare=prepare)
        yield Case(f"mcp.plan_{call.__name__}/{label}", 10, ours, floor, calls=3)
    yield servers.command(f"cli.plan_show/{label}", lambda: f"plan show {plan()}", 5)
    yield servers.page(f"dashboard.plan/{label}", lambda: f"/plans/show?name={plan()}")
