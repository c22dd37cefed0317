"""The application on one side of the partition drill, which records its calls in a journal.

Each kind of call is repeated by a thread of its own, through cut and heal, on one client.
"""

from __future__ import annotations

import itertools
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import coordq
from chaos.drills import partition_tasks
from coordq.base import clock, settings
from coordq.base.background_tasks import BackgroundTasks
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError

CUT_FILE: Final = "cut"
"""Appears among the journals once the link is cut."""
SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "before": {"topology": "mesh", "fleet size": 5, "override": 2},
    "a": {"topology": "star", "fleet size": 2, "override": 3},
    "b": {"topology": "ring", "fleet size": 6, "override": 4},
}
"""The settings before the cut, and what each side tries to make of them after it."""
AGENTS: Final = ["ann", "bob", "cem"]
PAUSE_S: Final = 0.2
TIMEOUT_S: Final = 2.0
LEASE_S: Final = 5.0


class PartitionClient:
    """Makes the calls of one side."""

    def __init__(self, url: str, side: str) -> None:
        self._client = coordq.connect(url)
        self._side = side
        self._values = map(f"{side}{{}}".format, itertools.count())

    def use_store(self) -> None:
        """Starts to write, read and campaign."""
        if self._side == "a":
            self._client.agents.register(AGENTS[0])
            for name, value in SETTINGS["before"].items():
                self._change_setting(name, value)
        store = self._client.consensus.with_timeout(TIMEOUT_S)
        log = store.log("drill")
        entries = list[str]()

        def read_log() -> list[str]:
            entries.extend(entry.value for entry in log.read(after=len(entries)))
            return entries

        self._repeat("set", lambda value: store.set("drill", value).version, writes=True)
        self._repeat("get", lambda: store.get("drill").value)
        self._repeat("stale get", lambda: store.get("drill", stale=True).value)
        self._repeat("append", lambda value: log.append([value]), writes=True)
        self._repeat("read log", read_log)
        self._repeat("read settings", self._read_settings)
        BackgroundTasks.start_thread(self._lead, store)
        for name in SETTINGS[self._side]:
            BackgroundTasks.start_thread(self._change_after_cut, name)

    def use_gossip(self) -> None:
        """Starts to list the members; after the cut it names its side in its metadata."""
        gossip = self._client.gossip
        while not self._record("join", gossip.join):
            time.sleep(PAUSE_S)
        self._repeat("members", self._fleet_members)
        self._repeat("news", lambda: [m.metadata.get("news") for m in gossip.members()])
        _wait_for_cut()
        gossip.set_metadata(news=self._side)

    def _fleet_members(self) -> list[str]:
        members = self._client.gossip.members()
        return [member.name.partition(".")[0] for member in members if member.kind != "client"]

    def _lead(self, store: coordq.ConsensusGroup) -> None:
        def epoch_if_valid() -> int | None:
            return term.epoch if term.is_valid else None

        while True:
            with suppress(CoordqError), store.lead("drill", lease=LEASE_S) as term:
                while term.is_valid:
                    self._record("lead", epoch_if_valid)
                    time.sleep(PAUSE_S / 4)
                self._record("lead", epoch_if_valid)

    def _change_after_cut(self, name: str) -> None:
        """A tries once, so that no try is under way at the heal; B waits for its new Redis."""
        _wait_for_cut()
        change = partial(self._change_setting, name)
        value = SETTINGS[self._side][name]
        while not self._record(f"set {name}", change, value) and self._side == "b":
            time.sleep(PAUSE_S)

    def _change_setting(self, name: str, value: Any) -> None:
        if name == "topology":
            options: dict[str, Any] = {"hub": AGENTS[0]} if value == "star" else {}
            self._client.topology.set(value, AGENTS, **options)
        elif name == "fleet size":
            self._client.fleet.set_expected_size(value)
        else:
            self._client.agents.update(AGENTS[0], weight=value)

    def _read_settings(self) -> dict[str, Any]:
        topology = self._client.topology.get().topology
        return {
            "topology": topology and topology.kind,
            "fleet size": self._client.fleet.status().quorum.known,
            "override": self._client.agents.get(AGENTS[0]).weight,
        }

    def _repeat(self, name: str, call: Callable[..., object], *, writes: bool = False) -> None:
        def repeat() -> None:
            while True:
                self._record(name, call, next(self._values) if writes else None)
                time.sleep(PAUSE_S)

        BackgroundTasks.start_thread(repeat)

    def _record(self, name: str, call: Callable[..., object], value: object = None) -> bool:
        """Makes a call, with the value if there is one; returns whether it succeeded."""
        line = {"side": self._side, "call": name, "began": clock.now_ms(), "value": value}
        write = partial(partition_tasks.write, f"client-{self._side}", **line)
        if value is not None:
            write(error="under-way")
        try:
            # Otherwise A's missing replicas would hide whether the voters refuse a call.
            with skip_replica_wait():
                write(result=call() if value is None else call(value))
        except CoordqError as error:
            write(error=error.code)
            return False
        return True


def _wait_for_cut() -> None:
    while not Path(settings.get(partition_tasks.FOLDER) or "", CUT_FILE).exists():
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    application = PartitionClient(sys.argv[1], sys.argv[2])
    if "consensus" in sys.argv[3:]:
        application.use_store()
    if "gossip" in sys.argv[3:]:
        application.use_gossip()
    threading.Event().wait()
