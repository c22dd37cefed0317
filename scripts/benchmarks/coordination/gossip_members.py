"""Many gossip members in one process, with the settings of coordq, steered through a pipe."""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from coordq.base import clock, settings
from coordq.coordination.gossip.keyring import read_keyring
from coordq.coordination.gossip.node import GossipNode
from coordq.work.process.gossip import gossip_slowdown

POLL_S = 0.02
TIMEOUT_S = 120
JOIN_THREADS = 3
"""A seed takes 16 connections from one IP address at a time, and all processes share that."""
METADATA = {"load": "0.00"}


class MemberProcess:
    """The process, from outside. It ends with its parent. Commands: the methods of `MemberHost`."""

    def __init__(self, key: str, slowdown: float = 1) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "benchmarks.coordination.gossip_members"],
            cwd=Path(__file__).parents[2],
            env=settings.environment(COORDQ_GOSSIP_KEY=key, COORDQ_GOSSIP_SLOWDOWN=str(slowdown)),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # scheduled as a service of its own, like a worker
        )

    def send(self, *command: Any) -> None:
        """Starts a command."""
        print(json.dumps(command), file=self._process.stdin, flush=True)

    def result(self) -> Any:
        """Waits for the result of the oldest command."""
        line = self._process.stdout.readline() if self._process.stdout else ""
        if not line:
            raise RuntimeError("A process of gossip members has ended: see its output above.")
        return json.loads(line)

    def call(self, *command: Any) -> Any:
        """Runs a command."""
        self.send(*command)
        return self.result()

    def kill(self) -> None:
        """Sends SIGKILL."""
        self._process.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(BrokenPipeError), self._process:
            self.kill()


class MemberHost:
    """The process, from inside."""

    def __init__(self) -> None:
        self._nodes: list[GossipNode] = []

    def add(self, name: str, seed: str, namespace: str = "bench") -> str:
        """Starts a member and joins `seed`, unless that is empty; returns its address."""
        keys = read_keyring(None).keys
        node = GossipNode(
            name, namespace=namespace, keys=keys, bind="127.0.0.1:0", metadata=METADATA
        )
        self._nodes.append(node)
        if seed:
            self.join([name], seed)
        return node.address

    def add_all(self, names: list[str], seed: str) -> None:
        """Starts members, which join `seed`."""
        for name in names:
            self.add(name, "")
        self.join(names, seed)

    def join(self, names: list[str], seed: str) -> None:
        """Lets those of the members that are in this process join another."""

        def join_one(node: GossipNode) -> None:
            deadline = clock.monotonic() + TIMEOUT_S
            while node.address != seed and not node.join([seed]):
                if clock.monotonic() > deadline:
                    raise RuntimeError(f"{node.name} cannot join {seed}: is the machine busy?")
                time.sleep(POLL_S)

        with ThreadPoolExecutor(JOIN_THREADS) as pool:
            list(pool.map(join_one, [node for node in self._nodes if node.name in names]))

    def complete(self, size: int, seed: str) -> bool:
        """Whether each member knows `size` members; those that do not ask the seed."""
        behind = [node.name for node in self._nodes if len(node.members()) < size]
        self.join(behind, seed)
        return not behind

    def count_suspects(self) -> int:
        """How many members the first one in this process suspects."""
        members = self._nodes[0].members() if self._nodes else []
        return sum(member.state == "suspect" for member in members)

    def count_refutations(self) -> int:
        """How often its members have denied a suspicion of themselves, since they started."""
        return sum(node.refutations() for node in self._nodes)

    def fewest_alive(self) -> int:
        """The lowest number of members that any of its members takes for alive."""
        return min(sum(one.state == "alive" for one in node.members()) for node in self._nodes)

    def usage(self) -> tuple[int, int, float]:
        """The packets received, the probes sent and the CPU seconds used so far."""
        packets = sum(node.packets_received() for node in self._nodes)
        return packets, sum(node.probe_counts()[0] for node in self._nodes), sum(os.times()[:2])

    def set_load(self, load: str) -> float:
        """Changes the metadata of the first member; returns when."""
        began = clock.monotonic()
        self._nodes[0].set_metadata(METADATA | {"load": load})
        return began

    def wait_for(self, name: str, fact: str) -> float:
        """Returns when the last member knew that `name` has this state, or this load."""

        def knows(node: GossipNode) -> bool:
            member = node.member(name)
            if member is None:
                return fact == "dead"
            return fact in {member.state, member.metadata.get("load")}

        deadline = clock.monotonic() + TIMEOUT_S * gossip_slowdown()
        for node in self._nodes:
            while not knows(node):
                if clock.monotonic() > deadline:
                    raise RuntimeError(f"{node.name} has not learned that {name} is {fact}.")
                time.sleep(POLL_S)
        return clock.monotonic()

    def count_events(self, seconds: float) -> dict[str, int]:
        """Counts the events of all members by kind, for that time."""
        subscriptions = [node.subscribe() for node in self._nodes]
        counts: Counter[str] = Counter()
        deadline = clock.monotonic() + seconds
        while (left := deadline - clock.monotonic()) > 0:
            time.sleep(min(left, 10))
            counts.update(
                event.kind
                for subscription in subscriptions
                for event in subscription.pending_events()
            )
        return counts


def main() -> None:
    """Runs commands until the pipe is closed."""
    files, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(files, min(hard_limit, 8192)), hard_limit))
    host = MemberHost()
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        print(json.dumps(getattr(host, name)(*arguments)), flush=True)
    os._exit(0)


if __name__ == "__main__":
    main()
