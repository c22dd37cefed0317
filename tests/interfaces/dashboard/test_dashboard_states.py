"""Dialogs say what their actions do, and pages show the states that the commands report."""

from __future__ import annotations

import html
import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from subprocess import Popen
from typing import Any

import pytest

from benchmarks.state.postgres_server import PostgresServer
from coordq import Client, ConsumerGroup, Flow, connect
from coordq.engine import agent_keys, keys
from coordq.errors import NotFound
from coordq.work.tasks.calls.code_versions import add_deploy
from dashboard import sample
from tests.coordination.consensus.stores import start_cluster
from tests.coordination.memory.test_tiers import Tiers
from tests.interfaces.dashboard.browsing import NewTab, expect
from tests.interfaces.dashboard.conftest import NewDashboard
from tests.interfaces.dashboard.test_dashboard_fleet import add_worker
from tests.replicas import SentinelGroup
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

WORKER = """
import threading
from coordq import Agent, Context
agent = Agent("blocker")

@agent.task
def block() -> None:
    threading.Event().wait()

@agent.task
def pay(ctx: Context, units: int) -> None:
    ctx.spend(units)
"""


def visit(client: Client, path: str, params: dict[str, str]) -> Any:
    pytest.importorskip("jinja2")
    from coordq.interfaces.dashboard.cache import ReadCache
    from coordq.interfaces.dashboard.page import Params, Visit

    return Visit(client, ReadCache(), "", path, Params(params), can_write=True)


def words(markup: str) -> str:
    return html.unescape(" ".join(re.sub(r"<[^>]*>", " ", markup).split()))


def page(client: Client, path: str, **params: str) -> str:
    """Returns the text of a page."""
    asked = visit(client, path, params)
    from coordq.interfaces.dashboard.app import _load
    from coordq.interfaces.dashboard.pages import PAGES

    content = _load(next(one for one in PAGES if one.path == path), asked)
    assert content.status == 200, content.text
    return words(content.text)


def press(client: Client, action: str, **params: str) -> str:
    """Returns the text of an action's dialog or outcome."""
    asked = visit(client, "/actions", {"action": action, **params})
    from coordq.interfaces.dashboard.app import _act

    return words(_act(asked))


def printed(client: Client, *arguments: str) -> str:
    with sample.running(client, *arguments) as process:
        return process.communicate()[0]


def command(client: Client, *arguments: str) -> Any:
    return json.loads(printed(client, *arguments, "--json"))


@contextmanager
def blocking_worker(client: Client, folder: Path, *options: str) -> Iterator[Popen[str]]:
    (folder / "blocker.py").write_text(WORKER)
    file = str(folder / "blocker.py")
    with sample.running(client, "worker", file, "--drain-timeout", "0.2", *options) as process:
        yield process


def add_dead_message(client: Client, body: Any, reason: str = "no such order") -> str:
    client.bus.add_group(ConsumerGroup("refunds", ("refund.*",)))
    with client.bus.subscribe("refund.*", group="refunds") as subscription:
        client.bus.publish("refund.asked", body, sender="ada")
        delivery = subscription.receive(60)
        assert delivery
        delivery.reject(reason)
    return wait_until(lambda: client.bus.dead_letters.list(group="refunds"))[0].id


# -- Dialogs ---------------------------------------------------------------------------------------


@pytest.mark.long
def test_a_drain_names_its_limit_and_is_no_crash(client: Client, tmp_path: Path) -> None:
    """Not even if the worker cannot interrupt its sync task."""
    task_id = client.tasks.enqueue("block").id
    with blocking_worker(client, tmp_path) as process:
        name = wait_until(lambda: client.tasks.get(task_id).worker and client.workers.list())[
            0
        ].name
        wait_until(lambda: client.workers.list()[0].typed_info.running)

        assert "after 200ms are interrupted" in press(client, "drain-worker", name=name)
        press(client, "drain-worker", name=name, confirmed="yes")
        process.wait(60)

    assert client.tasks.get(task_id).state == "ready"
    assert "crashed" not in page(client, "/")


@pytest.mark.parametrize("width", [2, pytest.param(150, marks=pytest.mark.long)])
def test_a_purge_counts_the_dependent_tasks(client: Client, width: int) -> None:
    """Also those that depend on it through others, and each of them once."""
    flow = Flow("diamond")
    first = flow.task("job", key="first", queue="mail")
    middle = [flow.task("job", key=f"middle-{at}", after=first) for at in range(width)]
    flow.task("job", key="last", after=middle)
    client.flows.run(flow)
    assert f"default 0 0 0 {width + 1} 0 " in page(client, "/queues")

    assert f"also cancels up to {width + 1} tasks" in press(client, "purge-queue", queue="mail")
    press(client, "purge-queue", queue="mail", confirmed="yes")

    with sample.running(client, "supervisor"):  # Its timers continue a long cancellation.
        wait_until(lambda: client.queues.get("default").cancelled == width + 1)


def test_run_now_asks_before_it_overlaps(client: Client) -> None:
    """A schedule that queues its runs has nothing to ask."""
    client.schedules.add("digest", "job", every="1h")
    client.schedules.add("sweep", "job", every="1h", overlap="queue")
    for name in ("digest", "sweep", "sweep"):
        assert "Enqueued" in press(client, "run-schedule", name=name)

    assert "has not ended" in press(client, "run-schedule", name="digest")
    assert len(client.schedules.get("digest").runs) == 1
    assert "Enqueued" in press(client, "run-schedule", name="digest", confirmed="yes")


# -- States ----------------------------------------------------------------------------------------


def test_a_dead_worker_leaves_the_totals(client: Client) -> None:
    """No supervisor has removed it, and it cannot be drained."""
    add_worker(client, "killed", beat_ms=1000, silent_ms=60_000, running=3)
    add_worker(client, "alive", running=1)

    assert "Healthy 1 Running tasks 1 Slots 8" in page(client, "/workers")
    assert "No live worker" in press(client, "drain-worker", name="killed", confirmed="yes")
    assert "Drain" not in page(client, "/workers/show", name="killed")


def test_a_stalled_worker_is_not_healthy(client: Client) -> None:
    """Its heartbeats are."""
    add_worker(client, "w1", state="stalled")

    assert "Healthy 0" in page(client, "/workers")
    assert "1 stalled worker" in page(client, "/")


def test_an_old_worker_is_no_deploy_until_it_has_replaced_the_new_ones(client: Client) -> None:
    """A group with other agents may stay on the newer release."""
    for release in ("v1", "v2", "v1"):
        client.engine.run(add_deploy(release, ["shop"]))
    add_worker(client, "new", release="v2", agents=[{"name": "shop"}])
    assert "last deploy was release v2" in page(client, "/statistics")
    add_worker(client, "old", release="v1", agents=[{"name": "shop"}])
    assert "last deploy was release v2" in page(client, "/statistics")

    add_worker(client, "new", release="v2", agents=[{"name": "mail"}])

    assert "last deploy was release v1" in page(client, "/statistics")


def test_an_open_breaker_says_why(client: Client) -> None:
    """So does the page of its agent."""
    client.agents.register("ada")
    assert "circuit breaker" not in page(client, "/agents/agent", name="ada")
    for _ in range(5):
        with suppress(ConnectionError), client.breakers.guard("agent:ada"):
            raise ConnectionError
    client.breakers.flush()

    assert "5 of 5 calls failed" in page(client, "/agents", view="breakers")
    assert "0 of 0" not in page(client, "/agents", view="breakers")
    assert "breaker is open : 5 of 5 calls failed" in page(client, "/agents/agent", name="ada")


def test_topics_count_the_dead_messages_that_exist(client: Client) -> None:
    """The count is the last cell of the group's row."""
    letter_id = add_dead_message(client, 1)
    assert page(client, "/agents", view="topics").endswith(" 1")
    assert command(client, "bus", "groups")[0]["dead_letters"] == 1

    client.bus.dead_letters.requeue(letter_id)

    assert page(client, "/agents", view="topics").endswith(" 0")
    (group,) = command(client, "bus", "groups")
    assert (group["dead_letters"], group["dead"]) == (0, 1)
    assert printed(client, "bus", "groups").splitlines()[1].split()[8] == "0"


def test_a_stand_in_takes_the_place_of_the_hub(client: Client) -> None:
    """The table agrees with `can_send`."""
    client.topology.set("star", ["hub", "ada", "bob", "cy"])
    key = agent_keys.stand_ins(keys.root(client.namespace, 0))
    client.engine.execute(0, "HSET", key, "hub", "ada operator 1")

    text = page(client, "/agents", view="topology")

    assert "ada stands in" in text
    assert text.endswith("ada unknown bob, cy bob unknown ada cy unknown ada")
    assert client.topology.can_send("bob", "ada")
    assert not client.topology.can_send("bob", "cy")


def test_a_schedule_shows_its_jitter_its_zone_and_the_states_of_its_runs(client: Client) -> None:
    """A listing of schedules does not have the state of an unfinished run."""
    client.schedules.add("digest", "job", cron="0 9 * * *", tz="Asia/Tokyo", jitter=50)
    client.schedules.trigger("digest")
    asked = visit(client, "/schedules", {})
    from coordq.interfaces.dashboard.pages.schedules import PAGES

    assert re.search(r"jitter of 50s.* 09:00:00 JST \+ \d+", page(client, "/schedules"))
    assert PAGES[0].load(asked)["schedules"].rows[0].runs[0].state == "ready"


# -- Reading in full -------------------------------------------------------------------------------


@pytest.mark.long
def test_a_dead_message_is_found_and_read_in_full(client: Client) -> None:
    """Its secret is masked everywhere, also in the error. Actions keep to the search."""
    body = {"password": "hunter2hunter2", "text": "word " * 10_000 + "end"}
    letter_id = add_dead_message(client, body, "cannot log in with hunter2hunter2")

    whole = page(client, "/dead-letters/message", id=letter_id)
    found = page(client, "/dead-letters/messages", q="FUND.as")

    assert body["text"] in whole
    assert "Sender ada" in whole
    assert letter_id in found
    assert "hunter2" not in whole + found + page(client, "/")
    for options in ((), ("--json",)):
        listed = printed(client, "bus", "dead-letter", "list", *options)
        assert "cannot log in" in listed
        assert "hunter2" not in listed
    assert letter_id not in page(client, "/dead-letters/messages", q="orders")
    assert "Deleted 0" in press(client, "delete-messages", q="orders", confirmed="yes")
    assert "Deleted 1" in press(client, "delete-messages", q="fund", confirmed="yes")
    with pytest.raises(NotFound):
        client.bus.dead_letters.get(letter_id)


def test_a_memory_and_its_votes_are_read_in_full(client: Client) -> None:
    """So is its data."""
    content, reason = "decided " * 500 + "at last", "because " * 500 + "of that"
    data = {"votes": [{"agent": "ada", "agrees": False, "reason": reason}], "ticket": "T-4711"}
    added = client.memory.using(embedder="none").add(content, "expert_consensus", data=data)

    text = page(client, "/plans/memory", id=added.id)

    assert content in text
    assert f"ada {reason} against" in text
    assert "T-4711" in text


# -- Real engines and real failures ----------------------------------------------------------------


def stop_plan_after_a_rejection(client: Client) -> None:
    with client.plans.open("book", me="rex") as plan:
        plan.add("draft", task="pay", args={"units": 1000})
        plan.add("review", after=["draft"])
        plan.add("print", task="pay", args={"units": 1}, after=["review"], estimate=4)
        plan.add("cover", status="cancelled")
        plan.sync()
        run = client.plans.run("book", budget=1500)
        review = wait_until(plan.claim)
        review.finish("Too long", reject="draft", cost=50)
        wait_until(lambda: plan["draft"].round == 2 and plan["draft"].status == "done")
        client.tasks.cancel(run.id, reason="too expensive")
        wait_until(lambda: client.tasks.get(run.id).state.ended)


def compare_plan_with_its_commands(client: Client) -> None:
    shown = command(client, "plan", "show", "book")
    draft = command(client, "plan", "show", "book", "draft")
    progress, spending = shown["progress"], shown["spending"]
    board = page(client, "/plans/show", name="book")

    assert (spending["cost"], spending["agents"]) == (2050, {"blocker": 2000, "rex": 50})
    assert f"{spending['cost']:,.0f} of {spending['budget']['cap']:,.0f} units" in board
    assert re.search(r"Who does what.* rex [^A-Z]*\b50 units", board)
    assert f"{progress['done']} of {progress['total']} items done" in board
    assert progress["stopped"]
    assert f"The plan has stopped. {progress['stopped'].replace('`', '')}" in board
    assert progress["expected_ms"] is None
    assert "expected" not in board + printed(client, "plan", "show", "book")
    assert f"Round {draft['round'] - 1} was ended by rex: {draft['reason']}" in board


@pytest.mark.long
def test_pages_and_commands_agree_on_a_troubled_fleet(client: Client, tmp_path: Path) -> None:
    """It has seen kills, a rollback, a rejection and a stopped plan.

    A supervisor that has shut down is not dead, unlike the killed leader.
    """
    status = client.fleet.status
    with ExitStack() as stack:
        leader = stack.enter_context(sample.running(client, "supervisor"))
        killed_name = wait_until(lambda: status().leader).name
        stack.enter_context(sample.running(client, "supervisor"))
        with sample.running(client, "supervisor"):
            wait_until(lambda: len(status().standby) == 2)
        for deploys, release in enumerate(("v1", "v2"), 1):
            with blocking_worker(client, tmp_path, "--release", release) as worker:
                wait_until(lambda count=deploys: len(client.history.deploys()) == count)
                if release == "v2":
                    worker.kill()
        stack.enter_context(blocking_worker(client, tmp_path, "--release", "v1"))
        leader.kill()
        successor = wait_until(lambda: (one := status().leader) and one.name != killed_name and one)
        assert not status().standby
        wait_until(lambda: len(client.history.deploys()) == 3)
        wait_until(lambda: [one.condition for one in status().workers].count("healthy") == 1)

        stop_plan_after_a_rejection(client)
        compare_plan_with_its_commands(client)
        wait_until(lambda: not any(one.typed_info.running for one in client.workers.list()))

        fleet = command(client, "fleet", "status")
        (live,) = command(client, "fleet", "workers", "list")
        last_deploy = command(client, "history", "deploys")[-1]
        workers = page(client, "/workers")

        assert [one["name"] for one in fleet["dead_supervisors"]] == [killed_name]
        assert fleet["leader"]["name"] == successor.name
        assert f"Leader {successor.name}" in workers
        assert f"On standby None Dead {killed_name}" in workers
        assert f"Running tasks {live['running']} Slots {live['slots']}" in workers
        assert last_deploy["release"] == "v1"
        assert "last deploy was release v1" in page(client, "/statistics")
        assert "No supervisor is on standby" in page(client, "/")


@pytest.mark.long
def test_the_consensus_tab_follows_etcd(redis_url: str, namespace: str) -> None:
    """It loses its majority with the second member."""
    with (
        start_cluster() as etcd,
        connect(redis_url, namespace=namespace, consensus=etcd.url) as client,
    ):

        def shows(text: str) -> bool:
            return text in page(client, "/plans", view="consensus")

        wait_until(lambda: shows("The store can decide. It is an etcd cluster"))
        assert shows("2 of 3 voters")
        etcd.kill(0)
        wait_until(lambda: shows("unreachable"))
        wait_until(lambda: shows("The store can decide."))
        etcd.kill(1)
        wait_until(lambda: shows("The store cannot decide."))


@pytest.mark.long
def test_the_memory_page_reads_postgres(
    postgres: PostgresServer, redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An archived entry is found and opened."""
    monkeypatch.setenv("COORDQ_MEMORY_STORE", postgres.url)
    with closing(Tiers(redis_url, namespace)) as tiers:
        client = tiers.client
        memory = client.memory.using(embedder="none")
        entry_id = memory.add("Most returns name the battery.", importance=0, data={"n": 4711}).id
        tiers.mover().maintain()

        assert "name the battery" in page(client, "/plans", view="memory", q="battery")
        text = page(client, "/plans/memory", id=entry_id)

    assert "Tier cold" in text
    assert "4711" in text


@pytest.mark.long
def test_the_workers_page_outlasts_a_failover(
    server_binary: Path, new_dashboard: NewDashboard, new_tab: NewTab, tmp_path: Path
) -> None:
    """The open tab shows a worker that has only ever talked to the new master."""
    with SentinelGroup(server_binary) as group, connect(group.url, redis_timeout=60) as client:
        server = new_dashboard(url=group.url)
        tab = new_tab(server)
        rows = tab.rows("Workers, the least healthy first")
        with blocking_worker(client, tmp_path, "--name", "before"):
            tab.open("/workers")
            expect(rows).to_contain_text("healthy")

            group.fail_over()
            add_worker(client, "after")

            expect(rows.filter(has_text="after")).to_be_visible()
            expect(rows.filter(has_text="before")).to_contain_text("healthy")
