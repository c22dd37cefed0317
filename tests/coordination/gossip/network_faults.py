"""A program for `test_faults_of_the_network`: `network_faults.py split|long-split FOLDER`.

It runs in namespaces of its own, which end with it, as do all its processes. A supervisor is on
side a and a worker on side b. Both reach Redis by a Unix socket, so faults hit gossip only.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import textwrap
import time
from pathlib import Path
from typing import Any

import coordq
from chaos.drills.split_network import SplitNetwork, enter
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree
from tests.work.worker.worker_process import AGENT, started

BLOCK_UDP = (
    "add table ip t; add chain ip t i { type filter hook input priority 0; };"
    "add rule ip t i ip protocol udp drop"
)
LONG_SPLIT_S = 45
"""Longer than kinship remembers a dead member."""


class CommandOnSide(ProcessTree):
    """A command of coordq, started on one side of the network."""

    def __init__(self, folder: Path, side: str, *words: str) -> None:
        super().__init__(folder)
        self._side, self._words = side, words
        self.start(ready=False)

    def command(self) -> list[str]:
        program = [
            str(shutil.which("ip")),
            "netns",
            "exec",
            self._side,
            sys.executable,
            "-m",
            "coordq",
        ]
        return [*program, *self._words, "--url", f"unix://{self.folder}/data/redis.sock"]

    def result(self) -> Any:
        self.wait()
        return json.loads(self.log())


def workers_in_gossip(folder: Path) -> list[str]:
    members = CommandOnSide(folder, "a", "fleet", "gossip", "members", "--json").result()
    return [one["name"] for one in members if one["metadata"]["kind"] == "worker"]


def block_udp(folder: Path, name: str) -> None:
    subprocess.run(["ip", "netns", "exec", "b", "nft", BLOCK_UDP], check=True)

    checks = CommandOnSide(folder, "a", "doctor", "--json").result()["checks"]

    by_name = {one["check"]: one for one in checks}
    assert by_name["gossip"]["grade"] == "ok", checks  # probes over TCP keep it alive
    assert by_name["gossip UDP"]["grade"] == "bad", checks
    assert name in by_name["gossip UDP"]["members"], checks
    subprocess.run(["ip", "netns", "exec", "b", "nft", "delete table ip t"], check=True)


def split(folder: Path, name: str, client: coordq.Client, lasts_s: float) -> None:
    watcher = CommandOnSide(folder, "a", "fleet", "gossip", "events")
    wait_until(lambda: workers_in_gossip(folder) and "member-joined" in watcher.log())
    handle = client.tasks.enqueue("gated", {"path": str(gate := folder / "gate")})
    wait_until(lambda: started(gate))

    SplitNetwork.cut()
    watcher.wait_for(f"member-dead\t{name}")
    time.sleep(lasts_s)
    SplitNetwork.heal()
    watcher.wait_for(f"member-joined\t{name}")
    gate.touch()

    assert handle.result(timeout=60) == len(started(gate)) == 1
    about_workers = [one.kind for one in client.events() if one.kind.startswith("worker-")]
    assert about_workers == ["worker-joined"], about_workers


def main(fault: str, folder: Path) -> None:
    SplitNetwork()
    (file := folder / "tester.py").write_text(textwrap.dedent(AGENT))
    client = coordq.connect(f"embedded://{folder}/data")
    CommandOnSide(folder, "a", "supervisor", "--gossip=198.18.0.1:7946").wait_for("leads with")
    options = ("--gossip=0.0.0.0:0", "--gossip-advertise=198.18.0.2", "--heartbeat-interval=30s")
    CommandOnSide(folder, "b", "worker", str(file), *options).wait_for("serves:")
    (name,) = wait_until(lambda: workers_in_gossip(folder))
    if shutil.which("nft"):
        block_udp(folder, name)
    split(folder, name, client, LONG_SPLIT_S if fault == "long-split" else 0)


if __name__ == "__main__":
    if (code := enter(sys.argv)) is not None:
        sys.exit(code)
    main(sys.argv[1], Path(sys.argv[2]))
