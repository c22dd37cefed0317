"""The metrics that are read from Redis, and those that a client records in its own process."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from typing import Any

import pytest
from prometheus_client import CollectorRegistry, generate_latest

import coordq
from coordq import Client
from coordq.base import metrics
from coordq.base.metrics import LABEL_VALUES_MAX, OTHER, Metric
from coordq.engine import keys
from coordq.engine.agent_keys import external_agents
from coordq.engine.async_engine import open_async_engine
from coordq.fleet.supervisor.calls import LeaderCandidate, acquire_leadership
from coordq.interfaces.metrics import definitions, exporter
from coordq.interfaces.metrics.exporter import LabelLimit
from tests.fixtures.commands import Shell
from tests.interfaces.test_cli_fleet_state import add_worker
from tests.proxy import LossyProxy
from tests.scraping import Scrape, scrape_fleet
from tests.work.manual_worker import claim_task, fail, finish_task, id_from_an_hour_ago, succeed


def own_metrics() -> Scrape:
    registry = CollectorRegistry()
    registry.register(coordq.MetricsCollector())
    return Scrape(generate_latest(registry).decode())


def test_tasks_are_counted_by_queue_and_state(client: Client, shell: Shell) -> None:
    """One task in each state, as `coordq metrics --once` prints them."""
    client.tasks.enqueue_many([("job", {})] * 6)
    succeed(client, claim_task(client))
    fail(client, claim_task(client))
    finish_task(client, claim_task(client), "retry", {"type": "E"}, delay_ms=600_000)
    finish_task(client, claim_task(client), "suspend", {"kind": "approval", "key": "go"})
    client.tasks.enqueue("job", depends_on=claim_task(client).id)

    found = Scrape(shell("metrics", "--once").stdout)

    for state in ("waiting", "scheduled", "ready", "running", "suspended"):
        assert found("coordq_tasks", queue="default", state=state) == 1, state
    assert found("coordq_tasks_ended_total", state="succeeded") == 1
    assert found("coordq_tasks_ended_total", state="failed") == 1
    assert found("coordq_tasks_retried_total") == found("coordq_dead_letters", kind="task") == 1
    assert found("coordq_collector_success") == 14


def test_shards_are_added_up(sharded_url: str) -> None:
    """Each has its own counters."""
    with coordq.connect(sharded_url) as client:
        client.tasks.enqueue_many([("job", {})] * 40)
        for _ in range(8):
            client.sessions.open("plan", agent="ann")

        found = scrape_fleet(client)

    assert (found("coordq_tasks", state="ready"), found("coordq_sessions")) == (40, 8)


@pytest.mark.integration
def test_sessions_and_participants_go_up_and_down(client: Client) -> None:
    """They are counted when they change, so every way to leave has to count."""

    def counts() -> tuple[float, float]:
        found = scrape_fleet(client)
        return found("coordq_sessions"), found("coordq_session_participants")

    first, second = (client.sessions.open("plan", agent="ann") for _ in range(2))
    bob = client.sessions.get(first.id, agent="bob")
    bob.join()
    bob.join()
    assert counts() == (2, 3)
    bob.leave()
    bob.leave()
    second.leave()
    assert counts() == (1, 1)
    first.close()
    first.close()
    assert counts() == (0, 0)


@pytest.mark.integration
def test_a_full_channel_shows_blocked_publishers(client: Client) -> None:
    """Backpressure is invisible otherwise: the publisher only gets slow."""
    client.bus.set_channel_capacity("orders.new", max_entries=2, max_bytes=10**6)
    before = own_metrics()("coordq_publish_blocked_seconds_total")
    with client.bus.subscribe("orders.*", group="billing"):
        client.bus.publish_many([("orders.new", 1), ("orders.new", 2)])
        assert scrape_fleet(client)("coordq_channel_blocked") == 0
        with pytest.raises(coordq.errors.ChannelFull):
            client.bus.publish("orders.new", 3, timeout=1)
        key = f"{keys.root(client.namespace, 0)}bus:ch:orders.new"
        waited_ms = int(client.engine.execute(0, "HGET", key, "wn"))
        client.engine.execute(0, "HSET", key, "wn", waited_ms + 60_000)  # as if it still waited

        found = scrape_fleet(client)

    assert found("coordq_channel_blocked", channel="orders.new") == 1
    assert found("coordq_channel_full", channel="orders.new") == 1
    assert found("coordq_consumer_group_lag", consumer_group="billing") == 2
    assert found("coordq_consumer_group_oldest_message_age_seconds", consumer_group="billing") > 0.9
    assert found("coordq_messages_pending") == found("coordq_messages_published_total") == 2
    assert found("coordq_publish_blocked_seconds_total") > before


@pytest.mark.integration
def test_the_slow_group_and_its_topic_keep_their_names(client: Client) -> None:
    """There are more groups and busier topics than a label may have values."""
    names = [f"a{number}" for number in range(LABEL_VALUES_MAX + 5)]
    for name in (*names, "slow"):
        client.bus.add_group(coordq.ConsumerGroup(name, (f"{name}.*",)))
    client.bus.set_channel_capacity("slow.one", max_entries=1, max_bytes=1000)
    client.bus.publish_many([(f"{name}.one", 0) for name in names * 2])
    client.bus.publish_many([(f"slow.{word}", 0) for word in ("one", "two", "three")])

    found = scrape_fleet(client)

    assert found("coordq_consumer_group_lag", consumer_group="slow") == 3
    assert found("coordq_consumer_group_lag", consumer_group=OTHER) == 2 * 6
    assert found("coordq_channel_full", channel="slow.one") == 1


def test_the_collector_has_routing_plans_and_memory(client: Client) -> None:
    """These arise in the application, where no supervisor can see them."""
    before = own_metrics()
    client.routing.configure(routes={"billing": ["a refund"]})
    for fresh in (False, False, True):
        client.routing.route("my refund", fresh=fresh)
    with client.plans.open("p", me="ann") as ann, client.plans.open("p", me="bob") as bob:
        for item in ("docs", "tests"):
            ann.add(item)
            ann.sync()
        bob.sync()
    client.memory.add("the deploy needs a migration")
    client.memory.search("migration")

    after = scrape_fleet(client)

    def grown(name: str, **labels: str) -> float:
        return after(name, **labels) - before(name, **labels)

    for cache in ("hit", "miss", "bypass"):
        assert grown("coordq_routing_decisions_total", cache=cache) == 1
    assert grown("coordq_routing_duration_seconds_bucket", le="+Inf") == 3
    assert grown("coordq_plan_convergence_duration_seconds_count") == 2
    assert 0 < grown("coordq_plan_delta_bytes_total") < grown("coordq_plan_full_state_bytes_total")
    assert grown("coordq_memory_search_duration_seconds_count", tier="warm") == 1
    assert after("coordq_memory_entries", tier="warm") == 1


@pytest.mark.integration
@pytest.mark.parametrize("name", ['a"b', "a\\b", "a\nb} 1\nforged 1", "{}", "\udc80", "\x1b[31m"])
def test_hostile_names_break_no_label(client: Client, shell: Shell, name: str) -> None:
    """Clients refuse such names, but anybody who can write to Redis can store them."""
    root, raw = keys.root(client.namespace, 0), name.encode(errors="surrogateescape")
    client.tasks.enqueue("job")
    client.engine.execute(0, "SADD", keys.queues(root), raw)
    client.engine.execute(0, "ZADD", f"{root}bus:channels", 1, raw)
    client.engine.execute(0, "ZADD", keys.breakers(root), 1, raw)
    client.engine.execute(0, "HSET", keys.counters(root), b"verdict " + raw, 1, "verdict g x", 1)
    client.engine.execute(0, "HSET", f"{root}judge-records:g", raw + b" agreed", 1)

    for found in (scrape_fleet(client), Scrape(shell("metrics", "--once").stdout)):
        assert found("coordq_tasks", queue="default", state="ready") == 1
        assert "forged" not in found
        assert found("coordq_collector_success") == 14


def test_damaged_data_loses_only_its_own_metrics(client: Client) -> None:
    """The scrape says which part is missing."""
    client.tasks.enqueue("job")
    client.engine.execute(0, "SET", keys.counters(keys.root(client.namespace, 0)), "junk")
    client.sessions.open("plan", agent="ann")

    found = scrape_fleet(client)

    assert found("coordq_collector_success", collector="counters") == 0
    assert len(found.label_values("coordq_collector_success", "collector")) == 14
    assert (found("coordq_redis_up"), found("coordq_tasks")) == (1, 1)


@pytest.mark.integration
def test_the_busiest_queues_have_their_own_series(client: Client) -> None:
    """A queue for each customer must not flood Prometheus, and the sums stay right."""
    client.tasks.enqueue_many([("job", {}, {"queue": f"a{n}"}) for n in range(300)])
    client.tasks.enqueue_many([("job", {})] * 2, queue="zebra")

    found = scrape_fleet(client)

    queues = found.label_values("coordq_tasks", "queue")
    assert (len(queues), {"zebra", OTHER} <= queues) == (LABEL_VALUES_MAX + 1, True)
    assert found("coordq_tasks") == found("coordq_tasks_enqueued_total") == 302


def test_the_shared_counter_never_falls() -> None:
    """Prometheus would take that for a restart, and count all that is left again."""
    limit, metric = LabelLimit(), definitions.PUBLISHED
    busy = {f"busy{n}": 100 for n in range(LABEL_VALUES_MAX)}

    def shared(**counts: int) -> float:
        samples = [(metric, (name,), amount) for name, amount in (busy | counts).items()]
        return next(value for _, labels, value in limit.apply(samples) if labels == (OTHER,))

    assert [shared(a=5, b=7), shared(a=6), shared(a=1000), shared(a=1000, b=1)] == [12, 13, 13, 14]


def test_a_process_limits_its_own_labels() -> None:
    """A worker may serve thousands of queues."""
    metric = Metric("things_total", "Things.", "name")
    for number in range(LABEL_VALUES_MAX + 50):
        metric.add(1, str(number))

    assert (len(metric.series), metric.series[OTHER,]) == (LABEL_VALUES_MAX + 1, [50])


def test_changes_of_another_version_are_left_out() -> None:
    """A worker's child may run a newer coordq than its parent."""
    before = metrics.changes({})

    metrics.add_changes([("new_total", [], [1]), (metrics.ROUTING_DURATION.name, [], [1, 2])])

    assert metrics.changes({}) == before


@pytest.mark.integration
@pytest.mark.parametrize(
    ("program", "extra"),
    [
        ("from coordq.interfaces.cli import main; sys.argv[1:] = ['metrics']; main()", "metrics"),
        ("from coordq import MetricsCollector; MetricsCollector()", "metrics"),
        ("import coordq.integrations.opentelemetry", "otel"),
    ],
)
def test_a_missing_extra_gives_the_install_command(program: str, extra: Any) -> None:
    """A bare ImportError names a package that the user never asked for."""
    hide = "import sys; sys.modules.update(prometheus_client=None, opentelemetry=None); "
    command = [sys.executable, "-c", hide + program]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert done.returncode != 0
    assert f"pip install 'coordq[{extra}]'" in done.stderr


def test_the_shared_counter_does_not_jump_after_a_failed_collector() -> None:
    """The names that one scrape could not read are not new in the next."""
    limit, metric = LabelLimit(), definitions.ENQUEUED
    samples = [(metric, (f"q{n}",), 10) for n in range(LABEL_VALUES_MAX + 5)]
    limit.apply(samples)
    limit.apply([])

    assert (metric, (OTHER,), 50) in limit.apply(samples)


@pytest.mark.integration
def test_a_slow_reading_keeps_what_it_has_read(
    client: Client, proxy: LossyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A large fleet far from its Redis would raise the alerts for no Redis and for no leader."""
    monkeypatch.setattr(exporter, "READ_S", 5)
    monkeypatch.setattr(exporter, "PING_S", 60)
    client.tasks.enqueue("job", queue="slow-to-read")
    with coordq.connect(proxy.url, namespace=client.namespace) as distant:
        proxy.stall(b"slow-to-read")
        found = scrape_fleet(distant)

    assert (found("coordq_redis_up"), "coordq_has_leader" in found) == (1, True)
    assert found("coordq_collector_success", collector="queues") == 0


@pytest.mark.integration
async def test_scrapes_at_the_same_time_share_one_reading(new_server: Any) -> None:
    """One after the other, the last would run out of time."""
    async with await open_async_engine(new_server().url) as engine:
        scraped = exporter.MetricsExporter(engine, "metrics", dict)
        await asyncio.gather(*(scraped.page({}) for _ in range(40)))
        await scraped.close()
        stats = (await engine.execute(0, "INFO", "commandstats")).decode()

    assert int(re.findall(r"cmdstat_sscan:calls=(\d+)", stats)[0]) < 20


def test_a_paused_queue_has_no_age(client: Client) -> None:
    """Or a pause would raise the alert for old tasks."""
    client.tasks.enqueue("job", id=id_from_an_hour_ago())
    age = definitions.OLDEST_READY.name
    assert scrape_fleet(client)(age) > 3000
    client.queues.pause("default")
    assert scrape_fleet(client)(age) == 0


def test_hosted_and_external_agents_are_online(client: Client) -> None:
    """Both kinds can take work, while an expired or damaged record must not count."""
    add_worker(client, "w1", agents=[{"name": "ann"}, "damaged"])
    client.agents.register("eve", ttl=600)
    client.engine.execute(0, "HSET", external_agents(keys.root(client.namespace, 0)), "gone", "1 x")
    client.engine.run(acquire_leadership(LeaderCandidate("s1", 60_000)))

    found = scrape_fleet(client)

    assert (found("coordq_agents", state="online"), found("coordq_has_leader")) == (2, 1)


@pytest.mark.parametrize(("state", "leads"), [("leader", True), ("standby", False)])
async def test_only_the_leading_supervisor_exports_the_fleet(
    url: str, client: Client, monkeypatch: pytest.MonkeyPatch, state: str, *, leads: bool
) -> None:
    """Prometheus would add up the same numbers from each of them."""
    monkeypatch.setattr(exporter, "PING_S", 60)
    add_worker(client, "w1", health="10.0.0.1:8071")
    add_worker(client, "w2", health="http://elsewhere/")
    scraped = exporter.MetricsExporter(
        await open_async_engine(url), "supervisor", lambda: {"state": state}
    )

    found, targets = Scrape((await scraped.page({})).decode()), await scraped.targets({})
    await scraped.close()

    assert ("coordq_has_leader" in found, found(definitions.LEADING.name)) == (leads, leads)
    assert targets == [{"targets": ["10.0.0.1:8071"], "labels": {"instance": "w1"}}]


def test_the_shared_counter_goes_on_after_a_reset() -> None:
    """Prometheus would take a drop of the shared counter for a reset of all that it sums up."""
    limit, metric = LabelLimit(), definitions.PUBLISHED
    busy = [(metric, (f"busy{n}",), 100) for n in range(LABEL_VALUES_MAX)]
    limit.apply([*busy, (metric, ("a",), 5)])
    assert (metric, (OTHER,), 7) in limit.apply([*busy, (metric, ("a",), 2)])
