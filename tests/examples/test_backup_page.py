"""Runs the commands of the page about backups, on data in which work is waiting."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

import coordq
from coordq import Context, Flow
from coordq.coordination.memory.tiers._sync.cold_tier import ColdTier
from coordq.coordination.memory.tiers._sync.mover import TierMover
from coordq.coordination.memory.tiers.retention import TierLimits
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup
from coordq.testing import InProcessWorker
from tests.clusters import Cluster
from tests.engine.embedded_helpers import is_gone
from tests.pages import DOCS, read_example
from tests.replicas import SentinelGroup
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.blobs.support import LARGE, expire, sweep_later

PAGE = "production/durability"
EXAMPLES = DOCS / "examples/production"
pytestmark = pytest.mark.integration
needs_cli = pytest.mark.skipif(not shutil.which("redis-cli"), reason="no redis-cli on PATH")
agent = coordq.Agent("backup")
drafts: list[str] = []


@agent.task
async def length(text: str) -> int:
    return len(text)


@agent.task(max_attempts=1)
async def publish(ctx: Context) -> int:
    def draft() -> str:
        drafts.append(ctx.task_id)
        return LARGE

    text = await ctx.step("draft", draft)
    await ctx.wait_approval("review")
    return len(text)


class WaitingWork:
    """Fills a namespace with work of every kind that has begun and not ended."""

    def __init__(self, url: str) -> None:
        flow = Flow("reviewed")
        flow.task(length, {"text": LARGE}, after=flow.approval("review", "Go on?"))
        with coordq.connect(url) as client:
            self.run_id = client.tasks.enqueue("publish").id
            self.flow_id = client.flows.run(flow).id
            with InProcessWorker(client, agent):
                wait_until(lambda: len(client.tasks.approvals()) == 2, what="both approvals")
            self.ready_id = client.tasks.enqueue("length", {"text": LARGE}).id
            client.schedules.add("daily", "length", {"text": "tick"}, cron="0 9 * * *")
            client.bus.add_group(ConsumerGroup("billing", ("orders.*",)))
            client.bus.publish("orders.created", 17)
            client.memory.add("Run the migration first")
            with closing(ColdTier(client.engine)) as cold:
                cold.limits = TierLimits(warm=0)
                TierMover(client.engine, cold).maintain()
            assert client.memory.search("migration", count_use=False)[0].tier == "cold"

    def finish(self, url: str) -> None:
        """Checks that all of it is still waiting, and that it ends without repeating a step."""
        with coordq.connect(url) as client, InProcessWorker(client, agent):
            first, second = client.tasks.approvals()
            client.tasks.approve(first.task_id)
            client.tasks.approve(second.task_id)
            assert client.tasks.result(self.run_id, timeout=60) == len(LARGE)
            assert drafts.count(self.run_id) == 1
            assert client.tasks.result(self.ready_id, timeout=60) == len(LARGE)
            assert client.flows.result(self.flow_id, timeout=60)["length"] == len(LARGE)
            assert client.schedules.next_runs("daily")[0].hour == 9
            with client.bus.subscribe("orders.*", group="billing") as orders:
                delivery = orders.receive(timeout=60)
                assert delivery is not None
                assert delivery.body == 17
                delivery.ack()
            [entry] = client.memory.search("migration")
            assert entry.content == "Run the migration first"


@pytest.fixture(autouse=True)
def _environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("COORDQ_BLOB_URL", f"{tmp_path}/stores/blobs")
    monkeypatch.setenv("COORDQ_MEMORY_STORE", f"sqlite://{tmp_path}/stores")
    Path("stores").mkdir()
    shutil.copy(EXAMPLES / "copy_namespace.py", ".")


def follow(title: str, **variables: object) -> None:
    """Runs the block of the page that has this title, or the example with this name."""
    script = (EXAMPLES / title).read_text() if title.endswith(".sh") else read_example(PAGE, title)
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    subprocess.run(["sh", "-euc", script], env=environment, check=True)


@needs_cli
def test_a_server_is_restored_after_all_stores_were_lost(each_binary: Path) -> None:
    """With `appendonly yes`, and so that the data survives the next restart too."""
    with Server(each_binary, appendonly="yes", repl_diskless_sync_delay="0") as old:
        work = WaitingWork(old.url)
        follow("Back up Redis", REDIS=old.url)
        follow("Back up the other stores", COORDQ_URL=old.url)
    shutil.rmtree("stores")
    Path("stores").mkdir()

    new = Server(each_binary, appendonly="yes")
    follow("Restore Redis", REDIS_DIR=new.folder)
    with new:
        follow("Restore the other stores", COORDQ_URL=new.url)
        new.restart()
        follow("Check the data", COORDQ_URL=new.url)
        work.finish(new.url)


@needs_cli
def test_a_sentinel_group_goes_back_to_tasks_that_have_expired_since(server_binary: Path) -> None:
    """Only Redis is restored here, so the large values must have been retained."""
    with SentinelGroup(server_binary, down_after_ms=600_000, appendonly="yes") as group:
        assert group.sentinel is not None
        work = WaitingWork(group.url)
        follow("Back up Redis", REDIS=group.master.url)
        work.finish(group.url)
        with coordq.connect(group.url) as client:
            expire(client, work.run_id)
            expire(client, work.ready_id)
            sweep_later(client, days=7)

        for server in (group.sentinel, group.master, group.replica):
            server.stop()
        for server in (group.master, group.replica):
            follow("Restore Redis", REDIS_DIR=server.folder)
            server.start()
        group.sentinel.start()

        work.finish(group.url)


@needs_cli
@pytest.mark.long
def test_a_namespace_moves_to_a_cluster_and_is_restored_there(
    server_binary: Path, new_server: Callable[..., Server]
) -> None:
    """Its shards are then on several primaries."""
    old = new_server()
    work = WaitingWork(f"{old.url}?shards=4")
    with Cluster(server_binary) as cluster:
        one_node = f"redis+cluster://{cluster.nodes[0].address}"
        follow("Copy a namespace", REDIS=old.url, NEW_REDIS=one_node)
        follow("backup_cluster.sh", PRIMARIES=" ".join(node.url for node in cluster.primaries))
        snapshots = {node: (node.folder / "dump.rdb").read_bytes() for node in cluster.primaries}
        work.finish(cluster.url)

        for node in cluster.nodes:
            node.stop()
        for node, snapshot in snapshots.items():
            Path("backup.rdb").write_bytes(snapshot)
            follow("Restore Redis", REDIS_DIR=node.folder)
            node.restart(appendonly="yes")

        work.finish(cluster.url)


@pytest.mark.long
def test_the_embedded_server_is_restored_and_then_left(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    server_binary: Path,
    new_server: Callable[..., Server],
) -> None:
    """Its folder holds all three stores."""
    monkeypatch.setenv("COORDQ_REDIS_BINARY", str(server_binary))
    monkeypatch.delenv("COORDQ_BLOB_URL")
    monkeypatch.delenv("COORDQ_MEMORY_STORE")
    folder = tmp_path / "data"
    url = f"embedded://{folder}"
    work = WaitingWork(url)
    follow("Back up the embedded server", FOLDER=folder)
    shutil.rmtree(folder)
    follow("Restore the embedded server", FOLDER=folder)

    new = new_server()
    with coordq.connect(url):
        socket = (folder / "redis.sock").resolve()
        follow("Copy a namespace", REDIS=f"unix://{socket}", NEW_REDIS=new.url)
        work.finish(url)
    monkeypatch.setenv("COORDQ_BLOB_URL", f"{folder}/blobs")
    monkeypatch.setenv("COORDQ_MEMORY_STORE", f"sqlite://{folder}")
    work.finish(new.url)
    wait_until(lambda: is_gone(folder), what="the embedded server to stop")
