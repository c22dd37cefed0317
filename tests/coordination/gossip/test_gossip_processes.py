"""Gossip between real processes that are cut off, stopped, killed and restarted."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.coordination import gossip
from chaos.drills import split_network
from coordq import Client
from tests.coordination.gossip.conftest import ANY_PORT, NewMember, healths, wait_for_event
from tests.fixtures.commands import Shell
from tests.fixtures.processes import NewSpawner, NewSupervisor, NewWorker
from tests.fleet.spawner.spawner_process import GROUP, events
from tests.proxy import LossyProxy
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree
from tests.work.worker.worker_process import started

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]
HOLD_THE_GIL = """
import ctypes, sys
from coordq.coordination.gossip.local_member import LocalMember
name, namespace, bind, seed = sys.argv[1:]
member = LocalMember(name, namespace=namespace, bind=bind, metadata={})
assert member.node.join([seed])
print("started:", member.node.address, flush=True)
ctypes.PyDLL(None).sleep(600)
"""


class BusyMember(ProcessTree):
    """A member whose process never releases the GIL once it has joined."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        super().__init__(folder)
        self._arguments = arguments

    def command(self) -> list[str]:
        return [sys.executable, "-c", HOLD_THE_GIL, *self._arguments]


@pytest.mark.quick
def test_a_worker_without_redis_is_cut_off_and_a_killed_one_is_dead(
    client: Client,
    shell: Shell,
    proxy: LossyProxy,
    new_worker: NewWorker,
    new_supervisor: NewSupervisor,
) -> None:
    """All find each other through Redis. Heartbeats alone would call it dead both times."""
    new_supervisor(gossip=ANY_PORT)
    worker = new_worker(proxy.url, gossip=ANY_PORT, zone="eu", beat_s=0.3)
    wait_until(lambda: client.gossip.members(zone="eu") and events(client, "worker-joined"))
    heard = client.gossip.events(timeout=120)

    proxy.refuse()
    assert any(event.kind == "member-cut-off" for event in heard)
    (*_, detail) = wait_until(lambda: events(client, "worker-cut-off"))[0]
    assert "alive, but cut off from Redis" in detail
    wait_until(
        lambda: [one["health"] for one in shell.json("fleet", "workers", "list")] == ["cut-off"]
    )
    assert "cut-off" in shell("fleet", "workers", "list").stdout
    assert "1 cut-off" in shell("fleet", "status").stdout

    proxy.accept()
    assert any(event.kind == "member-reconnected" for event in heard)
    wait_until(lambda: events(client, "worker-rejoined"))

    worker.signal_all(signal.SIGKILL)
    wait_until(lambda: healths(client) == ["dead"] and events(client, "worker-dead"))
    assert "gossip" in events(client, "worker-dead")[-1][2]


@pytest.mark.long
def test_a_stopped_worker_is_dead_in_gossip_and_keeps_its_claim(
    client: Client, tmp_path: Path, new_worker: NewWorker, new_supervisor: NewSupervisor
) -> None:
    """Nothing lapses by gossip alone. When it continues, it refutes its death."""
    new_supervisor(gossip=ANY_PORT)
    worker = new_worker(gossip=ANY_PORT, zone="eu", beat_s=120, concurrency=4)
    handle = client.tasks.enqueue("gated", {"path": str(gate := tmp_path / "gate")})

    def seen() -> list[tuple[str, str | None]]:
        members = client.gossip.members(zone="eu", gone=True)
        return [(one.state, one.metadata.get("load")) for one in members]

    wait_until(lambda: seen() == [("alive", "0.25")])
    worker.signal_all(signal.SIGSTOP)
    wait_until(lambda: seen() == [("dead", "0.25")])
    assert healths(client) == ["healthy"]
    worker.signal_all(signal.SIGCONT)
    wait_until(lambda: seen() == [("alive", "0.25")])
    gate.touch()

    assert handle.result(timeout=60) == len(started(gate)) == 1
    assert worker.stop() == 0
    wait_until(lambda: [state for state, _ in seen()] == ["left"])


def test_a_member_that_holds_the_gil_lives_and_a_killed_one_restarts_under_its_name(
    new_member: NewMember, namespace: str, tmp_path: Path
) -> None:
    """The GIL is held for longer than it takes to find the other one dead."""
    observer = new_member("observer")
    heard, seed = observer.node.subscribe(), observer.node.address
    with BusyMember(tmp_path, "busy", namespace, ANY_PORT, seed):
        with BusyMember(tmp_path, "victim", namespace, ANY_PORT, seed) as victim:
            victim.signal(signal.SIGKILL)
            until_death = wait_for_event(heard, "member-dead", "victim")
        with BusyMember(tmp_path, "victim", namespace, victim.log().split()[-1], seed):
            wait_for_event(heard, "member-joined", "victim")

            assert ("member-dead", "busy") not in until_death
            assert [one.name for one in observer.members()] == ["busy", "observer", "victim"]


@pytest.mark.long
def test_a_fleet_has_one_member_for_each_worker_and_its_supervisor(
    client: Client, shell: Shell, new_spawner: NewSpawner
) -> None:
    """Child processes are no members. Processes that start at the same moment find each other."""
    new_spawner(f'[gossip]\nbind = "{ANY_PORT}"\n[supervisor]\n{GROUP}processes = 2\n')
    wait_until(client.workers.list)

    kinds = ["client", "supervisor", "worker"]
    wait_until(lambda: sorted(one.kind for one in client.gossip.members()) == kinds)
    wait_until(lambda: "every member answers a datagram" in shell("doctor").stdout)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["split", pytest.param("long-split", marks=pytest.mark.long)])
def test_faults_of_the_network(tmp_path: Path, fault: str) -> None:
    """Doctor finds blocked UDP; a split of gossip alone heals, and costs no claim."""
    done = subprocess.run(
        [sys.executable, Path(__file__).with_name("network_faults.py"), fault, tmp_path],
        env={**os.environ, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'scripts'}"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode == split_network.SKIPPED:
        pytest.skip(done.stderr)

    assert done.returncode == 0, done.stdout + done.stderr
    if shutil.which("nft") is None:
        pytest.skip("blocked UDP was not tested: install nftables")


@pytest.mark.long
def test_the_benchmarks_run() -> None:
    """In a tiny form, so that they keep working."""
    times = gossip.convergence((6,), rounds=1, processes=1)
    counts = gossip.false_deaths(3, seconds=0.2, processes=1)

    assert 0 < times["gossip, 6 members: all know a death, max, s"] < 120
    assert counts["gossip, 3 members, 0.2 s at full load: false deaths"] == 0


@pytest.mark.long
def test_the_benchmark_of_a_large_fleet_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its figures name the slowdown."""
    monkeypatch.setenv("COORDQ_GOSSIP_SLOWDOWN", "1.5")

    figures = gossip.large_fleet(6, quiet_probes=1, processes=1)

    assert figures["gossip, 6 members, slowdown 1.5: all know a death, s"] > 0
