"""A real Prometheus scrapes a running fleet, and each alert is raised by its real fault.

The tests share one fleet and run in order: the faults add up, and the last ones end processes.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml
from prometheus_client import CollectorRegistry, start_http_server

import coordq
from benchmarks.coordination.judge_group import JudgeGroup
from coordq import Client
from coordq.base import metrics
from coordq.coordination.verdicts.protocol.messages import Phase, SignedVote, VoteMessage, digest_of
from coordq.engine import keys
from coordq.interfaces.metrics import definitions
from tests.coordination.consensus.stores import fill_etcd, start_cluster
from tests.coordination.verdicts.running_judges import begin_waiting, new_group, requested
from tests.fleet.supervisor.supervisor_process import SupervisorProcess
from tests.interfaces.metrics.prometheus_server import DEPLOY, RULES, Prometheus, program
from tests.replicas import Trio
from tests.scraping import address_of, scrape
from tests.servers import Server, free_port
from tests.waiting import wait_until
from tests.work.manual_worker import claim_task, finish_task, id_from_an_hour_ago
from tests.work.worker.process_tree import ProcessTree
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.long

AGENT = """
import asyncio
from coordq import Agent, Reject

agent = Agent("shop")

@agent.task(queue="orders")
async def charge(broken: bool = False) -> None:
    if broken:
        raise Reject("no such card")

@agent.on("orders.slow", concurrency=1)
async def slow(number: int) -> None:
    await asyncio.sleep(1.1)

@agent.on("orders.broken", max_deliveries=1)
async def broken(number: int) -> None:
    raise ValueError
"""


class MetricsProcess(ProcessTree):
    """`coordq metrics`."""

    ready_text = "metrics at"

    def __init__(self, folder: Path, url: str, port: int = 0) -> None:
        super().__init__(folder)
        self._options = ["--url", url, "--port", str(port)]

    def command(self) -> list[str]:
        return [sys.executable, "-m", "coordq", "metrics", *self._options]


@dataclass
class WatchedFleet:
    """A fleet with a worker and a supervisor, an application, and a group of judges beside them."""

    server: Server
    client: Client
    worker: WorkerProcess
    supervisor: SupervisorProcess
    exporter: MetricsProcess
    judges: JudgeGroup
    prometheus: Prometheus
    spare_port: int
    """Is scraped with the namespace "other"."""

    @contextmanager
    def raises_alert(self, name: str, **labels: str) -> Iterator[None]:
        """The alert must be silent before the block, and raised by it."""
        labels.setdefault("namespace", "main")
        self.wait_for_scrapes()
        assert not self.prometheus.alerts(name, **labels)
        yield
        wait_until(lambda: self.prometheus.alerts(name, **labels), what=name)

    def wait_for_scrapes(self) -> None:
        """Waits until all targets were scraped again: `rate` needs a value from before a fault."""
        since = time.time()
        wait_until(lambda: self.prometheus.query(f"min(timestamp(up)) > {since}"), what="scrapes")


@pytest.fixture(scope="module")
def fleet(server_binary: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedFleet]:
    program("prometheus")
    folder = tmp_path_factory.mktemp("watched")
    (folder / "shop.py").write_text(AGENT)
    with ExitStack() as stack:
        start = stack.enter_context
        server = start(Server(server_binary, appendonly="yes"))
        client = start(coordq.connect(server.url))
        targets = (str(folder / "shop.py"),)
        worker = start(WorkerProcess(folder, server.url, "main", targets=targets, health_port=0))
        supervisor = start(SupervisorProcess(folder, server.url, "main", health_port=0, lease_s=60))
        exporter = start(MetricsProcess(folder, server.url))
        judges = start(new_group(server.url))
        court = start(MetricsProcess(folder, judges.url))
        registry = CollectorRegistry()
        registry.register(coordq.MetricsCollector())
        application, _ = start_http_server(0, "127.0.0.1", registry)
        stack.callback(application.server_close)
        stack.callback(application.shutdown)
        own = [*map(address_of, (worker, supervisor, exporter))]
        labels = dict.fromkeys([*own, f"127.0.0.1:{application.server_port}"], "main")
        spare_port = free_port()
        labels |= {address_of(court): "court", f"127.0.0.1:{spare_port}": "other"}
        prometheus = start(Prometheus(folder, labels))

        client.tasks.enqueue("charge", queue="orders").result(60)
        client.memory.add("cards expire")
        judges.client.verdicts.enqueue("shout", {"text": "hi"}).result(90)
        wait_until(lambda: scrape(court)("coordq_judge_votes_total") == 4)
        wait_until(lambda: prometheus.query("sum(up) == 5"))
        yield WatchedFleet(
            server, client, worker, supervisor, exporter, judges, prometheus, spare_port
        )


def test_promtool_accepts_the_rules_and_the_configuration() -> None:
    """The unit tests of the rules check each threshold from both sides."""
    for words in (("check", "config", "prometheus.yml"), ("test", "rules", "alerts_test.yml")):
        subprocess.run([program("promtool"), *words], cwd=RULES.parent, check=True)


def test_a_healthy_fleet_raises_no_alert(fleet: WatchedFleet) -> None:
    """The judges have no supervisor, which is an alert of its own."""
    fleet.wait_for_scrapes()

    assert fleet.prometheus.query('ALERTS{namespace="main"}') == []


def test_messages_that_wait_for_a_slow_listener(fleet: WatchedFleet) -> None:
    """Each waits for all before it."""
    with fleet.raises_alert("CoordqLatencyHigh", operation="message"):
        fleet.client.bus.publish_many([("orders.slow", {"number": n}) for n in range(3)])


def test_a_slow_embedder(fleet: WatchedFleet) -> None:
    """As a remote model that is overloaded."""

    def embed(texts: list[str]) -> list[list[float]]:
        time.sleep(1.1 if texts == ["my refund"] else 0)
        return [[1.0, 0.0]] * len(texts)

    fleet.client.routing.configure(routes={"billing": ["a refund"]}, embedder=embed, threshold=0.5)
    with fleet.raises_alert("CoordqLatencyHigh", operation="routing"):
        fleet.client.routing.route("my refund")


def test_texts_that_never_repeat(fleet: WatchedFleet) -> None:
    """Texts with different numbers share no decision."""
    fleet.client.routing.configure(routes={"billing": ["a refund"]})
    with fleet.raises_alert("CoordqRoutingCacheHitsLow"):
        for number in range(120):
            fleet.client.routing.route(f"refund order {number}")


def test_a_cascade_of_failures(fleet: WatchedFleet) -> None:
    """Twelve services fail, and their breakers open."""
    with fleet.raises_alert("CoordqBreakersOpenOften"):
        for number in range(12 * 5):
            with suppress(ConnectionError), fleet.client.breakers.guard(f"service{number % 12}"):
                raise ConnectionError
    assert scrape(fleet.supervisor)("coordq_breaker_changes_total", state="open") == 12


def test_replicas_that_were_cut_off(fleet: WatchedFleet) -> None:
    """One is offline for over five seconds, and both have changed the same items meanwhile."""
    plans = fleet.client.plans
    with plans.open("p", me="ann") as ann, plans.open("p", me="bob") as bob:
        items = [f"item{number}" for number in range(250)]
        for item in items:
            ann.add(item)
        ann.sync()
        bob.sync()
        bob.go_offline()
        with (
            fleet.raises_alert("CoordqPlanConflictsFrequent"),
            fleet.raises_alert("CoordqPlanConvergenceSlow"),
        ):
            for item in items:
                ann[item].update(assignee="ann")
                bob[item].update(assignee="bob")
            time.sleep(5.1)  # the fault
            bob.go_online()


def test_a_judge_that_lies(fleet: WatchedFleet, tmp_path: Path) -> None:
    """One gives wrong answers, and then forged votes arrive. All judges stay on the list."""
    judges = fleet.judges
    enqueue, lying = judges.client.verdicts.enqueue, {"text": "hi", "liars": ["j0"]}
    with fleet.raises_alert("CoordqJudgeDisagreesOften", namespace="court", judge="j0"):
        for handle in [enqueue("shout", lying) for _ in range(12)]:
            assert handle.result(90).value == "HI"
    assert len(fleet.prometheus.alerts("CoordqJudgeDisagreesOften")) == 1

    with fleet.raises_alert("CoordqByzantineJudgeDetected", namespace="court"):
        for number in range(2):
            (folder := tmp_path / str(number)).mkdir()
            handle = begin_waiting(judges, folder)
            decision = requested(judges, fleet.server, handle.id)
            liar, other = decision.judges[:2]
            vote = SignedVote(Phase.ANSWER, 0, 0, digest_of(b"1"))
            forged = VoteMessage(
                decision.id, vote.signed(decision.context, judges.keys[other]), (), b"1"
            )
            fleet.server.ask("XADD", judges.stream(liar), "*", "m", forged.encode())
            (folder / "go").touch()
            handle.result(90)
    assert len(judges.client.judges.list().active) == 4


def test_tasks_and_messages_that_fail(fleet: WatchedFleet) -> None:
    """Both become dead letters at once."""
    with fleet.raises_alert("CoordqDeadLettersGrowing", kind="task", queue="orders"):
        fleet.client.tasks.enqueue("charge", {"broken": True}, queue="orders")
    with fleet.raises_alert("CoordqDeadLettersGrowing", kind="message"):
        fleet.client.bus.publish("orders.broken", {"number": 1})
    with fleet.raises_alert("CoordqDeadLettersBurst", queue="orders"):
        for _ in range(120):
            fleet.client.tasks.enqueue("charge", {"broken": True}, queue="orders")


def test_a_task_whose_code_has_changed(fleet: WatchedFleet) -> None:
    """No worker of the fleet knows the task, so it stays held."""
    fleet.client.tasks.enqueue("job")
    with fleet.raises_alert("CoordqTasksHeld"):
        finish_task(fleet.client, claim_task(fleet.client), "hold", {"reason": "journal-mismatch"})


def test_a_topic_that_nobody_reads(fleet: WatchedFleet) -> None:
    """No publisher has to wait at the moment of a scrape."""
    bus = fleet.client.bus
    bus.add_group(coordq.ConsumerGroup("forgotten", ("stock.low",)))
    bus.set_channel_capacity("stock.low", max_entries=1, max_bytes=1000)
    with fleet.raises_alert("CoordqChannelFull", channel="stock.low"):
        bus.publish("stock.low", 1)


def test_a_queue_that_nobody_serves(fleet: WatchedFleet) -> None:
    """A paused queue raises no alert."""
    fleet.client.queues.pause("paused")
    with fleet.raises_alert("CoordqReadyTasksOld"):
        for queue in ("paused", "forgotten"):
            fleet.client.tasks.enqueue("charge", queue=queue, id=id_from_an_hour_ago())
    assert not fleet.prometheus.alerts("CoordqReadyTasksOld", queue="paused")


def test_a_consensus_store_that_hangs(fleet: WatchedFleet) -> None:
    """Its server takes no writes for a second and a half."""
    store = fleet.client.consensus
    version = store.set("model", 1).version
    with fleet.raises_alert("CoordqLatencyHigh", operation="commit"):
        fleet.server.ask("CLIENT", "PAUSE", 1500, "WRITE")
        store.set("model", 2, if_version=version)


def test_an_etcd_that_never_compacts(fleet: WatchedFleet, tmp_path: Path) -> None:
    """Another fleet uses it."""
    words = ["--quota-backend-bytes=2000000", "--backend-batch-limit=1"]
    with start_cluster(1, election_ms=100, words=words) as etcd:
        fill_etcd(etcd, 1_650_000)
        supervisor = SupervisorProcess(
            tmp_path, fleet.server.url, "other", consensus=etcd.url, health_port=fleet.spare_port
        )
        with (
            ExitStack() as running,
            fleet.raises_alert("CoordqEtcdNotCompacted", namespace="other"),
            fleet.raises_alert("CoordqEtcdNearlyFull", namespace="other"),
        ):
            running.enter_context(supervisor)


def test_every_panel_of_the_dashboard_has_data(fleet: WatchedFleet) -> None:
    """A misspelt metric or label gives an empty panel, and no error."""
    fleet.client.memory.search("cards")
    panels = json.loads((DEPLOY / "grafana-dashboard.json").read_text())["panels"]
    expressions = [target["expr"] for panel in panels for target in panel.get("targets", ())]

    for expression in expressions:
        filled = expression.replace("$namespace", ".*").replace("$__rate_interval", "5m")
        assert fleet.prometheus.query(filled), expression
    assert len(expressions) > 30


def test_promtool_accepts_the_pages_which_have_every_metric(fleet: WatchedFleet) -> None:
    """It checks names, units and help texts."""
    pages = [scrape(process).text for process in (fleet.worker, fleet.supervisor, fleet.exporter)]
    for page in pages:
        subprocess.run([program("promtool"), "check", "metrics"], input=page.encode(), check=True)

    defined = [one for one in vars(definitions).values() if isinstance(one, metrics.Metric)]
    defined.remove(definitions.REDIS_MEMORY_PART)  # see the test of a full Redis
    for metric in (*defined, *metrics.RECORDED.values()):
        suffix = "_count" if metric.buckets else ""
        assert fleet.prometheus.query(metric.name + suffix), metric.name


def test_a_run_blocks_its_schedule(fleet: WatchedFleet) -> None:
    """No worker knows the task, so its first run never ends."""
    with fleet.raises_alert("CoordqSchedulesSkipped"):
        fleet.client.schedules.add("blocked", "unknown", every="1s")
    fleet.client.schedules.delete("blocked")


def test_the_fleet_becomes_read_only(fleet: WatchedFleet) -> None:
    """An operator who forgets to end the mode is reminded too."""
    with fleet.raises_alert("CoordqReadOnly"):
        fleet.client.fleet.set_read_only(on=True)
    fleet.client.fleet.set_read_only(on=False)


def test_the_replicas_fail(fleet: WatchedFleet, server_binary: Path, tmp_path: Path) -> None:
    """The metrics are served without them."""
    with Trio(server_binary) as trio, MetricsProcess(tmp_path, trio.master.url, fleet.spare_port):
        coordq.connect(f"{trio.master.url}?durability=replicas").close()
        with fleet.raises_alert("CoordqOneReplica", namespace="other"):
            trio.second_replica.kill9()
        with fleet.raises_alert("CoordqNoReplica", namespace="other"):
            trio.replica.kill9()
        with fleet.raises_alert("CoordqUnreplicated", namespace="other"):
            trio.master.ask("HSET", keys.meta(keys.root("main", 0)), "durability", "auto")


def test_redis_loses_writes(fleet: WatchedFleet, server_binary: Path, tmp_path: Path) -> None:
    """A policy of eviction may lose something, and FLUSHALL has."""
    with (
        Server(server_binary, appendonly="yes", appendfsync="always") as server,
        MetricsProcess(tmp_path, server.url, fleet.spare_port),
        SupervisorProcess(tmp_path, server.url, "main"),
    ):
        with fleet.raises_alert("CoordqPossibleDataLoss", namespace="other"):
            server.config(maxmemory="100mb", maxmemory_policy="allkeys-lru")
        server.config(maxmemory_policy="noeviction")
        with fleet.raises_alert("CoordqDataLoss", namespace="other"):
            server.ask("FLUSHALL")


def test_all_workers_end(fleet: WatchedFleet) -> None:
    """A task is ready since an earlier test."""
    with fleet.raises_alert("CoordqNoWorkers"):
        fleet.worker.stop()


def test_the_last_supervisor_ends(fleet: WatchedFleet) -> None:
    """So nobody fires the schedule, whose next run is set into the past."""
    fleet.client.schedules.add("report", "charge", every="1h")
    with fleet.raises_alert("CoordqNoLeader"), fleet.raises_alert("CoordqSchedulesLate"):
        fleet.supervisor.stop()
        due_ms = int(time.time() * 1000) - 120_000
        fleet.server.ask("ZADD", keys.schedules(keys.root("main", 0)), due_ms, "report")


def test_redis_fills_up_and_dies(fleet: WatchedFleet) -> None:
    """A full Redis still answers scrapes."""
    with fleet.raises_alert("CoordqRedisNearlyFull"):
        fleet.server.config(maxmemory="1mb")
    assert scrape(fleet.exporter)("coordq_collector_success") == 14
    assert scrape(fleet.exporter)("coordq_redis_memory_part_bytes") > 0
    with fleet.raises_alert("CoordqRedisUnreachable"):
        fleet.server.kill9()


def test_the_last_process_ends(fleet: WatchedFleet) -> None:
    """No metric is left that could raise another alert."""
    with fleet.raises_alert("CoordqFleetDown"):
        fleet.exporter.stop()


def test_each_alert_has_a_fault_and_a_runbook() -> None:
    """A new rule needs a test above, and a section of the troubleshooting page."""
    source, root = Path(__file__).read_text(), DEPLOY.parents[1]
    groups = yaml.safe_load(RULES.read_text())["groups"]
    for rule in (rule for group in groups for rule in group["rules"]):
        page, _, anchor = rule["annotations"]["runbook"].partition("#")
        headings = re.findall(r"^##+ (.*)", (root / page).read_text(), re.MULTILINE)
        assert anchor in [heading.lower().replace(" ", "-") for heading in headings]
        assert f'raises_alert("{rule["alert"]}"' in source
