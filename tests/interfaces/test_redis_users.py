"""A fleet and its interfaces under the users of `coordq acl`. Redis must deny them nothing."""

from __future__ import annotations

import html
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

import pytest

import coordq
from coordq.errors import WaitTimeout
from dashboard import sample
from tests.fixtures.commands import Shell
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.redis_users import add_user, denials
from tests.scraping import scrape_fleet
from tests.servers import Server

pytestmark = pytest.mark.long

NAMESPACE = "shop"


@dataclass(frozen=True, slots=True)
class RestrictedShop:
    """The sample application, whose worker is a writer and whose supervisor is an admin."""

    server: Server
    urls: dict[str, str]
    """By role."""
    tasks: dict[str, str]
    flows: dict[str, str]
    session: str


@pytest.fixture(scope="module")
def shop(server_binary: Path) -> Iterator[RestrictedShop]:
    with Server(server_binary, appendonly="yes") as server:
        roles = ("reader", "writer", "admin")
        urls = {role: f"{add_user(server, role, NAMESPACE)}?ns={NAMESPACE}" for role in roles}
        worker = ("worker", str(sample.SHOP), "--queues", sample.QUEUES, "--drain-timeout", "0")
        with (
            coordq.connect(urls["writer"]) as writer,
            coordq.connect(urls["admin"]) as admin,
            sample.running(admin, "supervisor", "--audit-every", "1s"),
            sample.running(writer, *worker),
        ):
            tasks, flows = sample.add_tasks(writer), sample.add_flows(writer)
            session = sample.add_agents(writer)
            sample.add_plan_and_memory(writer)
            with writer.bus.subscribe("mail", group="senders") as messages:
                writer.bus.publish("mail", "hello")
                next(iter(messages)).reject("no such address")
            writer.schedules.add("prices", "prepare", every="1h")
            writer.schedules.trigger("prices")
            yield RestrictedShop(server, urls, tasks, flows, session)


@pytest.fixture(autouse=True)
def _nothing_is_denied(shop: RestrictedShop) -> Iterator[None]:
    yield
    denied = denials(shop.server, NAMESPACE)
    shop.server.ask("ACL", "LOG", "RESET")
    assert denied == []


@pytest.mark.parametrize("role", ["writer", "admin"])
def test_doctor_runs_all_checks(shop: RestrictedShop, role: str) -> None:
    """None is skipped or fails for lack of a right."""
    output = Shell(shop.urls[role], NAMESPACE)("doctor").output

    assert "schema" in output
    assert "the check failed" not in output


def test_an_admin_audits_and_a_writer_uses_consensus(shop: RestrictedShop) -> None:
    """They need SCAN, and INFO and PUBSUB NUMSUB within a script."""
    Shell(shop.urls["admin"], NAMESPACE).json("queue", "audit")
    with coordq.connect(shop.urls["writer"], namespace=NAMESPACE) as writer:
        writer.consensus.set("mode", 1)


def test_a_reader_reads_sessions_and_consensus(shop: RestrictedShop) -> None:
    """Reading a transcript or listing keys needs no right to write."""
    with coordq.connect(shop.urls["reader"], namespace=NAMESPACE) as reader:
        assert reader.sessions.list()
        assert reader.sessions.get(shop.session).transcript()
        reader.consensus.list()

    assert denials(shop.server, NAMESPACE) == []


def test_a_reader_runs_the_commands_that_read(shop: RestrictedShop) -> None:
    """An operator on call needs no right to write."""
    reader, flow = Shell(shop.urls["reader"], NAMESPACE), next(iter(shop.flows.values()))
    lines = [
        f"{verb} {one}" for one in shop.tasks.values() for verb in ("show", "why", "task logs")
    ]
    lines += [f"flow show {flow}", f"flow graph {flow}"]
    lists = ("dead-letter", "queue limit", "queue tenant", "schedule", "flow")
    lists2 = ("fleet workers", "fleet breaker", "agent", "bus", "bus dead-letter")
    lines += [f"{group} list" for group in (*lists, *lists2, "plan", "memory")]
    lines += ["list", "top --once", "task approvals", "task events", "queue show mail"]
    lines += ["schedule show prices", "fleet status", "fleet topology show", "agent show writer"]
    lines += ["agent stats", "bus groups", "memory stats", "memory search battery --no-count-use"]
    lines += ["plan show spring-launch", "plan history spring-launch texts"]

    for line in lines:
        result = reader(*line.split())
        assert (line, result.exit_code, denials(shop.server, NAMESPACE)) == (line, 0, []), (
            result.output
        )
    assert reader.json("plan", "conflicts", "spring-launch")
    shop.server.ask("ACL", "LOG", "RESET")  # it has tried to record the conflict


def test_a_reader_serves_the_metrics(shop: RestrictedShop) -> None:
    """All of them, so that no alert is silent."""
    with coordq.connect(shop.urls["reader"]) as reader:
        assert scrape_fleet(reader)("coordq_redis_up") == 1


async def test_a_reader_serves_the_mcp_tools_that_read(shop: RestrictedShop) -> None:
    """As with `coordq mcp --read-only`."""
    pytest.importorskip("mcp")
    from tests.interfaces.mcp.support import over_stdio

    async with over_stdio(shop.urls["reader"], "--read-only") as call:
        for one in (*shop.tasks.values(), *shop.flows.values()):
            await call("task_why", id=one)
            await call("task_result", id=one)
        assert (await call("memory_search", query="battery"))["entries"]
        assert (await call("agent_list"))["agents"]
        assert denials(shop.server, NAMESPACE) == []

        assert await call("plan_show", plan="spring-launch")
    assert denials(shop.server, NAMESPACE) in ([], ["sadd"])  # it tries to record the conflict
    shop.server.ask("ACL", "LOG", "RESET")


async def test_a_reader_waits_for_a_result_over_mcp(shop: RestrictedShop) -> None:
    """It cannot register with the task, so it polls."""
    pytest.importorskip("mcp")
    from tests.interfaces.mcp.support import over_stdio

    async with (
        coordq.connect_async(shop.urls["writer"]) as writer,
        over_stdio(shop.urls["reader"], "--read-only") as call,
    ):
        task = await writer.tasks.enqueue("unknown", queue="nowhere")
        assert (await call("task_result", id=task.id, wait=0.1))["state"] == "ready"
        await writer.tasks.cancel(task.id)
        assert (await call("task_result", id=task.id, wait=30))["state"] == "cancelled"
    shop.server.ask("ACL", "LOG", "RESET")


def test_a_reader_follows_output_and_searches_memory(shop: RestrictedShop) -> None:
    """It asks again instead of being woken, and its search does not count as a use."""
    with (
        coordq.connect(shop.urls["writer"]) as writer,
        coordq.connect(shop.urls["reader"]) as reader,
    ):
        task_id = writer.tasks.enqueue("unknown", queue="nowhere").id
        with pytest.raises(WaitTimeout):
            list(reader.tasks.stream(task_id, timeout=0.2))
        writer.tasks.cancel(task_id)
        assert [item.kind for item in reader.tasks.stream(task_id, timeout=60)] == ["end"]
        job = reader.jobs.get(task_id)
        assert [item.kind for item in job.stream(timeout=60)] == ["end"]
        assert denials(shop.server, NAMESPACE) == []

        assert reader.memory.using(embedder="none").search("battery")
    shop.server.ask("ACL", "LOG", "RESET")


def test_a_reader_serves_each_page_of_the_dashboard(shop: RestrictedShop) -> None:
    """It follows one link of each kind."""
    pytest.importorskip("jinja2")
    from coordq.interfaces.dashboard.pages import PAGES

    found, kinds = ["/", *(f"/tasks/show?id={one}" for one in shop.tasks.values())], set()
    with DashboardProcess(shop.urls["reader"], "--read-only") as dashboard:
        cookie = dashboard.cookie()
        for address in found:
            text = (
                dashboard.content(address, cookie) + dashboard.request(address, Cookie=cookie).text
            )
            assert denials(shop.server, NAMESPACE) == [], address
            for link in re.findall(r'(?:href|data-url)="(/(?!static/)[^"#]*)', text):
                parts = urlsplit(html.unescape(link))
                if (kind := (parts.path, dict(parse_qsl(parts.query)).get("view"))) not in kinds:
                    kinds.add(kind)
                    found.append(parts.geturl())

    assert {path for path, _ in kinds} >= {page.path for page in PAGES if page.template}
