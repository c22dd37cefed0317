"""The pages Schedules, Workers, Agents, and Plans and memory, in a browser."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from coordq import Agent, Client, ConsumerGroup
from coordq.base.clock import redis_now_ms
from coordq.engine import keys
from coordq.testing import run_burst
from dashboard import sample
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.interfaces.dashboard.dashboard_process import DashboardProcess
from tests.interfaces.dashboard.test_dashboard_hostile_text import TEXTS, check_pages

pytestmark = pytest.mark.integration

ONE_WAY_LINKS = [("a", "b"), ("b", "c"), ("c", "a"), ("c", "d")]


def add_worker(client: Client, name: str, *, silent_ms: int = 0, **info: Any) -> None:
    """Leaves the heartbeat and the info of a worker that beats every ten minutes."""
    root, facts = keys.root(client.namespace, 0), {"beat_ms": 600_000, "slots": 8, **info}
    client.engine.execute(0, "SET", keys.worker(root, name), json.dumps(facts))
    client.engine.execute(0, "ZADD", keys.workers(root), redis_now_ms() - silent_ms, name)


@pytest.mark.long
def test_the_catalog_lists_signatures_and_options(client: Client, tab: Tab) -> None:
    """Also when the workers have stopped."""
    agent = Agent("mailer")

    @agent.task(queue="mail")
    def send(to: str) -> None:
        """Sends a <b>mail</b>."""

    run_burst(client, agent)
    tab.open("/catalog?q=SEND")

    for text in ("send(to: str) -> None", "Sends a <b>mail</b>.", "queue: mail", "No workers"):
        expect(tab.rows("Declared tasks")).to_contain_text(text)


@pytest.mark.long
def test_a_schedule_is_paused_resumed_and_run(client: Client, tab: Tab) -> None:
    """The page links to the run."""
    for name in ("digest", "sweep"):
        client.schedules.add(name, "job", cron="0 9 * * mon-fri")
    tab.open("/schedules?q=DIG")
    expect(tab.rows("Schedules")).to_contain_text("At 09:00 on Monday through Friday")

    tab.button("Pause digest").click()
    expect(tab.button("Resume digest")).to_be_focused()
    assert client.schedules.get("digest").paused
    tab.button("Resume digest").click()
    expect(tab.button("Pause digest")).to_be_visible()
    tab.button("Run now digest").click()
    tab.follow(tab.content.locator(".runs a"))

    assert tab.page.url.endswith(client.schedules.get("digest").runs[0].id)


@pytest.mark.long
def test_a_worker_appears_and_is_drained(client: Client, tab: Tab) -> None:
    """It asks first. No supervisor runs, and the fleet is read-only."""
    tab.open("/workers")
    client.fleet.set_read_only(on=True, reason="a migration", by="ada")
    with sample.running(client, "worker", str(sample.SHOP), "--name", "shop-1") as worker:
        expect(tab.rows("Workers, the least healthy first")).to_contain_text("healthy")
        expect(tab.content).to_contain_text("No supervisor leads.")
        expect(tab.content).to_contain_text("a migration")

        tab.button(f"Drain {client.workers.list()[0].name}").click()
        tab.button("Drain the worker").click()

        assert worker.wait(60) == 0


@pytest.mark.long
def test_workers_are_sorted_filtered_and_paged(client: Client, tab: Tab) -> None:
    """Among a thousand, the one that is silent comes first."""
    for at in range(999):
        add_worker(client, f"w{at:03}", zone=f"zone-{at % 3}", release=f"build-{at // 990}")
    add_worker(client, "z-silent", zone="zone-9", beat_ms=1000, silent_ms=5000)
    rows = tab.rows("Workers, the least healthy first")

    tab.open("/workers")

    expect(rows.first).to_contain_text("z-silent")
    expect(tab.content).to_contain_text("1 to 50 of 1,000 workers")
    tab.follow(tab.link("zone-1"))
    expect(tab.content).to_contain_text("1 to 50 of 333 workers")
    tab.follow(tab.rows("Versions").get_by_role("link", name="build-1"))
    expect(rows).to_have_count(9)


@pytest.mark.long
def test_the_views_of_agents(client: Client, tab: Tab) -> None:
    """Each tab shows its part of the sample, and a transcript grows while it is open."""
    session_id = sample.add_agents(client)
    tab.open("/agents?view=topology")
    tab.follow(tab.link("writer: external"))
    expect(tab.rows("Agents")).to_contain_text("80%")
    tab.follow(tab.link("Breakers"))
    expect(tab.rows("Circuit breakers").first).to_contain_text("forced by ada: maintenance")
    tab.follow(tab.link("Topics"))
    orders = tab.rows("Topics and mailboxes").filter(has_text="orders.created")
    expect(orders.get_by_role("cell").nth(1)).to_have_text("310")
    tab.follow(tab.link("Sessions"))
    tab.follow(tab.link("Which market do we launch first?"))

    writer = client.sessions.get(session_id, agent="writer")
    for at in range(50):
        writer.say(f"Draft {at} is ready.")

    tab.follow(tab.link("Next"))
    expect(tab.content.get_by_role("listitem").last).to_contain_text("Draft 49 is ready.")


@pytest.mark.parametrize(
    ("kind", "options", "lines", "peers"),
    [
        ("mesh", {}, 6, "all other members"),
        ("graph", {"links": ONE_WAY_LINKS, "one_way": True}, 4, "a, d"),
        pytest.param("ring", {}, 4, "b, d", marks=pytest.mark.long),
    ],
)
def test_a_topology_with_cycles_is_drawn(
    client: Client, dashboard: DashboardProcess, *, kind: str, options: Any, lines: int, peers: str
) -> None:
    """The layout of flows could not draw it."""
    client.topology.set(kind, list("abcd"), **options)

    content = dashboard.content("/agents?view=topology", dashboard.cookie())

    assert (content.count('class="box'), content.count('class="line')) == (4, lines)
    assert f">{peers}</td>" in content


@pytest.mark.long
def test_an_agents_page_shows_its_messages_and_takes_none(
    client: Client, dashboard: DashboardProcess
) -> None:
    """Bodies come from others, so they are escaped."""
    client.agents.register("ada")
    with client.bus.subscribe("@ada"):
        client.bus.send("ada", "<b>review this", sender="bob")

    content = dashboard.content("/agents/agent?name=ada", dashboard.cookie())

    assert "&lt;b&gt;review this" in content
    assert client.bus.group("@ada").counters["taken"] == 0


@pytest.mark.long
def test_a_plan_is_a_live_board(client: Client, tab: Tab) -> None:
    """An item moves to the column of its status, and the lost write is shown."""
    sample.add_plan_and_memory(client)
    tab.open("/plans")
    tab.follow(tab.link("spring-launch"))
    expect(tab.rows("Conflicts").filter(has_text="warranty assignee")).to_contain_text("critic")

    with client.plans.open("spring-launch", me="ada") as plan:
        plan["mail"].update(status="in-review")

    expect(tab.page.get_by_role("region", name="In progress")).to_contain_text("Announce it")


@pytest.mark.long
def test_looking_at_plans_and_memory_writes_nothing(
    client: Client, dashboard: DashboardProcess
) -> None:
    """No use is counted, no vector is stored, and no conflict is reported."""
    sample.add_plan_and_memory(client)

    def stored() -> dict[bytes, bytes]:
        names = client.engine.execute(0, "KEYS", keys.root(client.namespace, 0) + "*")
        names = [name for name in names if b"}:marks" not in name]  # connecting writes them
        return {name: client.engine.execute(0, "DUMP", name) for name in names}

    cookie, before = dashboard.cookie(), stored()
    found = dashboard.content("/plans?view=memory&q=battery", cookie)
    board = dashboard.content("/plans/show?name=spring-launch", cookie)

    assert ("refurbished phones" in found, "gateway" in found) == (True, False)
    assert "2 of 7 items done" in board
    assert stored() == before != {}


@pytest.mark.long
def test_what_is_missing_spoils_only_its_own_view(
    client: Client, new_dashboard: NewDashboard, tmp_path: Path
) -> None:
    """The dashboard cannot import loro, and its etcd does not answer."""
    sample.add_plan_and_memory(client)
    (tmp_path / "loro.py").write_text("raise ImportError")
    server = new_dashboard(PYTHONPATH=str(tmp_path), COORDQ_CONSENSUS="etcd://127.0.0.1:1")
    cookie = server.cookie()

    assert "spring-launch" in server.content("/plans", cookie)
    assert "coordq[plans]" in server.content("/plans/show?name=spring-launch", cookie)
    assert "The store cannot decide." in server.content("/plans?view=consensus", cookie)
    assert "refurbished phones" in server.content("/plans?view=memory", cookie)


@pytest.mark.long
def test_an_empty_view_says_what_fills_it(dashboard: DashboardProcess) -> None:
    """The first view of each page is checked with all other pages."""
    paths = [f"/agents?view={view}" for view in ("topology", "breakers", "topics", "sessions")]
    for path in (*paths, "/plans?view=memory"):
        assert "</p><code>" in dashboard.content(path, dashboard.cookie()), path


@pytest.mark.parametrize("kind", ["script", pytest.param("megabyte", marks=pytest.mark.long)])
def test_hostile_text_in_the_fleet(client: Client, tab: Tab, kind: str) -> None:
    """It is in the infos of workers, reasons, messages, items of plans and the memory."""
    text, name = TEXTS[kind], "W" * 60
    short = text[:150]
    add_worker(client, name, zone=short, version=text, release=[text], queues=[text], state=text)
    client.schedules.add(name, name, {"text": short}, every="1h")
    client.agents.register(name, role=name, capabilities=[name], interests=short)
    client.topology.set("star", [name, "b"], reason=short)
    client.breakers.open(name, reason=short)
    client.bus.add_group(ConsumerGroup(f"@{name}"))
    session = client.sessions.open(short, participants=[name], agent=name)
    session.say(text[:200_000])
    client.memory.using(embedder="none").add(text)
    with client.plans.open(name, me=name) as plan:
        plan.add(name, title=short, assignee=name, status=name, labels=[name])

    check_pages(tab, "/workers", "/schedules", "/agents", f"/agents/session?id={session.id}")
    check_pages(tab, *(f"/agents?view={view}" for view in ("topology", "breakers", "sessions")))
    check_pages(tab, f"/plans/show?name={name}", "/plans?view=memory")
    expect(tab.rows("Entries of the memory")).to_contain_text(text[:20])
