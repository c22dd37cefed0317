"""Edits one plan and uses one memory, in a thread of each producer; so it has their faults.

A producer has two replicas, and one of them is offline half of the time. Facts are numbered by the
machine's clock, so all producers add, forget and read the same ones at about the same time. No
memory call is repeated here: after an error its outcome is unknown.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

import coordq
from chaos.history.journal import Journal, monotonic_ms
from chaos.history.state_history import TOTAL
from chaos.workload.producer_options import ProducerOptions
from chaos.workload.retry import retry_until_accepted
from coordq.base import clock
from coordq.coordination.memory.tiers._sync.cold_tier import ColdTier
from coordq.coordination.memory.tiers._sync.mover import TierMover
from coordq.coordination.plans._sync.plan import Plan
from coordq.errors import CoordqError, InvalidInput, NotFound, is_error

PLAN: Final = "release"
ITEM: Final = "shared"
TRIM_AFTER: Final = 100
FACTS: Final = 900
"""One search can return all of them."""
CYCLE: Final = 12
"""In so many rounds a replica leaves and returns, and weak entries are moved to the cold store."""
FAULTS_ENDED: Final = "faults-ended"
"""The file by which the run tells the producers to finish."""


def create_plan(client: coordq.Client) -> None:
    """Creates the item that all replicas edit."""
    with client.plans.open(PLAN, me="chaos", trim_after=TRIM_AFTER) as plan:
        plan.add(ITEM, title="Edited by all")


class SharedStateThread(threading.Thread):
    """Works until the faults have ended, and then records what it sees."""

    def __init__(self, options: ProducerOptions) -> None:
        super().__init__(daemon=True)
        self._options = options
        self._folder = Path(options.folder)

    def run(self) -> None:
        """An unexpected error ends the producer, which the rule `exit` reports."""
        url = self._options.url
        namespace = self._options.namespace
        try:
            with retry_until_accepted(lambda: coordq.connect(url, namespace=namespace)) as client:
                self._work(client)
        except Exception:  # noqa: BLE001 - a thread would end unnoticed
            traceback.print_exc()
            os._exit(1)

    def _work(self, client: coordq.Client) -> None:
        options = self._options
        round_s = self._options.state_round_s
        name = f"p{options.number}-{monotonic_ms()}"
        journal = Journal(self._folder / f"state-{name}.journal")
        journal.write("state-began", options.number)
        plans = _PlanEditor(client, journal, name)
        memory = _MemoryUser(client, journal, Random(f"{options.seed} {options.number}"))
        for number in count():
            plans.edit(number)
            memory.use(number, newest=int(clock.monotonic() / round_s))
            if (self._folder / FAULTS_ENDED).exists():
                break
            time.sleep(round_s - clock.monotonic() % round_s)
        began_ms = monotonic_ms()
        plans.send_all()
        (self._folder / f"state-{options.number}.sent").touch()
        while len(list(self._folder.glob("state-*.sent"))) < options.producers:
            time.sleep(0.05)
        plans.record_final(began_ms)
        retry_until_accepted(memory.record_final)
        journal.write("state-finished", options.number)


@contextmanager
def _may_fail() -> Iterator[None]:
    try:
        yield
    except InvalidInput:
        raise
    except CoordqError as error:
        sys.stderr.write(f"{error.code}: {error}\n")


class _PlanEditor:
    def __init__(self, client: coordq.Client, journal: Journal, name: str) -> None:
        self._client = client
        self._journal = journal
        self._name = name
        self._replicas = [self._open("a"), self._open("b")]
        self._rounds = Counter[str]()

    def _open(self, suffix: str) -> Plan:
        me = f"{self._name}-{suffix}"
        return retry_until_accepted(lambda: self._client.plans.open(PLAN, me=me, create=False))

    def edit(self, number: int) -> None:
        """Writes a new key as counter, label and field, and to a field that all write."""
        plan = self._replicas[number % 2]
        is_away = plan is self._replicas[1] and number % CYCLE >= CYCLE // 2
        if is_away:
            plan.go_offline()
        self._rounds[plan.me] += 1
        item = plan[ITEM]
        key = f"{plan.me}-{self._rounds[plan.me]}"
        item.counter(key).add(1)
        item.counter(TOTAL).add(1)
        item.labels.add(key)
        item.fields[key] = True
        item.update(assignee=key)
        if not is_away:
            with _may_fail():
                self._sync(plan)

    def _sync(self, plan: Plan) -> None:
        began_ms = monotonic_ms()
        plan.go_online()
        self._journal.write("plan-synced", plan.me, self._rounds[plan.me], began_ms, monotonic_ms())

    def send_all(self) -> None:
        """Returns when Redis has all edits of both replicas."""
        retry_until_accepted(lambda: [*map(self._sync, self._replicas)])

    def record_final(self, began_ms: int) -> None:
        """Records the state of both replicas, and of a new one."""
        for plan in (*self._replicas, self._open("new")):
            conflicts = retry_until_accepted(plan.conflicts)
            item = plan[ITEM]
            state = {
                "digest": plan.digest(),
                "counters": item.counters,
                "labels": list(item.labels),
                "fields": list(item.fields),
                "conflicts": [
                    conflict.lost for conflict in conflicts if conflict.field == "assignee"
                ],
                "trims": retry_until_accepted(self._client.plans.list)[0].generation,
            }
            self._journal.write("plan-final", plan.me, json.dumps(state), began_ms, monotonic_ms())


class _MemoryUser:
    def __init__(self, client: coordq.Client, journal: Journal, random: Random) -> None:
        self._engine = client.engine
        self._journal = journal
        self._random = random
        self._memory = client.memory.using("chaos", embedder="none")
        self._mover = TierMover(client.engine, ColdTier(client.engine))
        self._ids: dict[int, str] = {}

    def use(self, number: int, *, newest: int) -> None:
        """Adds the newest fact, and makes three calls about recent ones."""
        self._call("add", newest % FACTS)
        for kind in ("forget" if number % 2 else "add", "get", "search"):
            if recent := list(self._ids)[-2 * CYCLE :]:
                self._call(kind, self._random.choice(recent))
        if number % CYCLE == 1:  # the leader does the same, but only once a minute
            with _may_fail():
                self._mover.maintain()

    def _call(self, kind: str, fact: int) -> None:
        self._journal.write("memory-calling", kind, f"fact {fact}", monotonic_ms())
        with _may_fail():
            entries = self._found_by(kind, fact)
            self._journal.write("memory-returned", entries, monotonic_ms())

    def _found_by(self, kind: str, fact: int) -> int:
        """Makes a call; returns how many entries of the fact it met."""
        if kind == "add":
            added = self._memory.add(f"fact {fact}", importance=0.01 if fact % 4 else 0.9)
            self._ids[fact] = added.id
            self._journal.write("memory-entry", f"fact {fact}", added.id)
            return int(not added.created)
        if kind == "forget":
            return int(self._memory.forget(self._ids[fact]))
        if kind == "search":
            return sum(entry.content == f"fact {fact}" for entry in self._memory.search(str(fact)))
        try:
            return int(self._memory.get(self._ids[fact]).content == f"fact {fact}")
        except NotFound as error:
            if not is_error(error, "memory-entry-not-found"):
                raise
            return 0

    def record_final(self) -> None:
        """Records all entries."""
        began_ms = monotonic_ms()
        matches = self._memory.search(limit=1000, count_use=False)
        entries = json.dumps([(entry.content, entry.count, entry.tier) for entry in matches])
        self._journal.write("memory-final", entries, began_ms, monotonic_ms())
