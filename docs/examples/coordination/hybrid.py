"""A hybrid: three voters decide, and 100 members hear the decision by gossip, with its epoch.

    pip install 'path/to/coordq[gossip]'
    python docs/examples/coordination/hybrid.py [MEMBERS]

Members never ask the voters, so the load on the store does not grow with their number. Gossip keeps
no order: a member takes a decision only if it is newer than the one it has. Leaders put it into
their metadata, which unlike a broadcast also reaches members that were away or join later. It
leaves with its member, so a new leader should always announce, if only the decision that it found.
"""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import coordq
from coordq import Client
from coordq.errors import GossipUnreachable
from local_voters import COORDQ, local_voters, running


class Decision(NamedTuple):
    """Ordered by the leader's epoch, and within a term by the version of the register."""

    epoch: int
    version: int
    model: str


def decide(leader: Client, epoch: int, model: str) -> Decision:
    """Commits a model, unless a later leader has; returns the decision that stands."""
    new = {"epoch": epoch, "model": model}
    entry = leader.consensus.with_timeout(60).update(
        "model", lambda old: new if epoch >= old["epoch"] else old, default=new
    )
    return Decision(version=entry.version, **entry.value)


def announce(leader: Client, decision: Decision) -> None:
    """Spreads a decision that is committed."""
    leader.gossip.set_metadata(decision=json.dumps(decision))


class Follower:
    """A gossip member that follows the newest decision. In a fleet each is a process."""

    def __init__(self, client: Client) -> None:
        self.gossip = client.gossip
        self.decision = Decision(0, 0, "none")

    def listen(self) -> list[Decision]:
        """Returns the announcements that have reached it, and ignores all but the newest."""
        texts = (member.metadata.get("decision") for member in self.gossip.members())
        heard = [Decision(*json.loads(text)) for text in texts if text]
        self.decision = max([self.decision, *heard])
        return heard


def wait_for(condition: Callable[[], object]) -> None:
    """Waits for up to two minutes, also for a first member that has not started or is busy."""
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(GossipUnreachable):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError


def show(followers: list[Follower], news: Decision) -> None:
    """Waits until all have heard a decision, and prints what they follow then."""
    wait_for(lambda: all(news in one.listen() for one in followers))
    for kept, amount in Counter(one.decision for one in followers).items():
        print(
            f"{amount} heard {news.model} (epoch {news.epoch}), "
            f"and follow {kept.model} (epoch {kept.epoch})"
        )


def run(connect: Callable[[], Client], members: int) -> None:
    """Lets two leaders decide, one of which is late with its news."""
    ann, bob = connect(), connect()
    followers = [Follower(connect()) for _ in range(members)]

    print("-- ann leads, and decides v1; then v2, but stalls before she announces it")
    with ann.consensus.lead("rollout") as term:
        announce(ann, first := decide(ann, term.epoch, "v1"))
        delayed = decide(ann, term.epoch, "v2")
    show(followers, first)

    print("-- bob leads, and decides v3")
    with bob.consensus.lead("rollout") as term:
        announce(bob, newest := decide(bob, term.epoch, "v3"))
        show(followers, newest)

        print("-- ann goes on as if she still led")
        announce(ann, delayed)
        show(followers, delayed)
        print("she tries v4, and the voters keep", decide(ann, delayed.epoch, "v4").model)

        print("-- a member joins late")
        show([Follower(connect())], newest)


def main(members: int = 100) -> None:
    """Starts voters and a supervisor. The Redis is COORDQ_URL, or the project's embedded one."""
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]  # each member has a few sockets
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most_files, 8192), most_files))
    key = subprocess.check_output([*COORDQ, "fleet", "gossip", "key"], text=True).strip()
    os.environ.update(COORDQ_GOSSIP_KEY=key, COORDQ_NAMESPACE=f"hybrid-{os.getpid()}")
    clients: list[Client] = []

    def connect() -> Client:
        clients.append(coordq.connect(consensus=url, redis_timeout=60))
        wait_for(clients[-1].gossip.join)
        return clients[-1]

    with running("supervisor", "--gossip=127.0.0.1:0"), local_voters() as (url, _):
        try:
            run(connect, members)
        finally:
            with ThreadPoolExecutor(members + 3) as threads:  # leaving takes each up to a second
                list(threads.map(Client.close, clients))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
