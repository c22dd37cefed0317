"""What the processes of one measurement share: its settings, and a file of events."""

from __future__ import annotations

import json
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from time import process_time
from typing import Final, Literal, NamedTuple

from coordq.base import clock, settings

TEXT: Final = "word " * 200
"""An answer of the model, and a result of the tool."""
WARM_UP: Final = -1
"""The number of an agent that takes one quick turn, so that imports are not measured."""
_FOREVER_S: Final = 86_400.0
_EVENTS: Final = "events"
_INTERRUPTED: Final = "interrupted"


@dataclass(frozen=True, slots=True)
class SwarmScenario:
    """Which agents run, and what happens to them."""

    kind: str
    agents: int
    turns: int
    shortest_call_s: float = 0.0
    longest_call_s: float = 0.0
    interruption: Literal["kill", "error"] | None = None
    """With "kill", each agent's last model call hangs until `mark_interrupted` is called.

    With "error", the agent fails once after its last turn, so its next attempt only replays.
    """

    def as_environment(self, folder: Path) -> dict[str, str]:
        """Returns the variables that give another process this scenario, and its folder."""
        scenario = json.dumps(asdict(self))
        return {"COORDQ_BENCH_SCENARIO": scenario, "COORDQ_BENCH_FOLDER": str(folder)}


class SwarmEvent(NamedTuple):
    """A line in the file of events."""

    name: str
    """An agent has "began" or "ended", or the model was "asked"."""
    number: int
    turn: int
    pid: int
    at: float
    cpu_s: float
    """The CPU time of the process so far."""


@cache
def _folder() -> Path:
    return Path(settings.get("BENCH_FOLDER") or "")


@cache
def current_scenario() -> SwarmScenario:
    """Returns the scenario for which the benchmark has started this process."""
    return SwarmScenario(**json.loads(settings.get("BENCH_SCENARIO") or ""))


@cache
def _events_file() -> int:
    return os.open(_folder() / _EVENTS, os.O_WRONLY | os.O_APPEND)


def _note(name: str, number: int, turn: int = 0) -> None:
    event = SwarmEvent(name, number, turn, os.getpid(), clock.monotonic(), process_time())
    os.write(_events_file(), f"{json.dumps(event)}\n".encode())


def mark_interrupted(folder: Path) -> None:
    """Records that the scenario's interruption has happened."""
    (folder / _INTERRUPTED).touch()


def _is_due(interruption: str, number: int) -> bool:
    is_planned = current_scenario().interruption == interruption and number != WARM_UP
    return is_planned and not (_folder() / _INTERRUPTED).exists()


def turns_of(number: int) -> int:
    """Returns how many turns an agent takes."""
    return 1 if number == WARM_UP else current_scenario().turns


def begin_model_call(number: int, turn: int) -> float:
    """Counts a call of the model, and returns how many seconds the call takes."""
    scenario = current_scenario()
    hangs = turn == scenario.turns - 1 and _is_due("kill", number)
    _note("asked", number, turn)
    if hangs:
        return _FOREVER_S
    if number == WARM_UP:
        return 0.0
    return random.uniform(scenario.shortest_call_s, scenario.longest_call_s)


@contextmanager
def recorded_run(number: int) -> Iterator[None]:
    """Notes when an agent begins and ends."""
    _note("began", number)
    yield
    _note("ended", number)
    if _is_due("error", number):
        mark_interrupted(_folder())
        raise ConnectionError("the benchmark wants a replay")


class SwarmEventReader:
    """Creates the file of events, and follows it as it grows."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / _EVENTS
        self._path.touch()
        self._offset = 0
        self._events: list[SwarmEvent] = []

    def _read(self) -> list[SwarmEvent]:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            *lines, unfinished = file.read().split(b"\n")
            self._offset = file.tell() - len(unfinished)
        self._events += (SwarmEvent(*json.loads(line)) for line in lines)
        return self._events

    def named(self, *names: str) -> list[SwarmEvent]:
        """Returns these events in their order, without those of warming up."""
        return [event for event in self._read() if event.name in names and event.number != WARM_UP]

    def warm_processes(self) -> int:
        """Returns how many processes have run an agent to its end."""
        return len({event.pid for event in self._read() if event.name == "ended"})

    def repeated_calls(self) -> int:
        """Returns how many model calls had been made before."""
        calls = self.named("asked")
        return len(calls) - len({(call.number, call.turn) for call in calls})

    def most_at_once(self) -> int:
        """Returns the largest number of agents that had begun and not yet ended."""
        running: set[int] = set()
        most = 0
        for event in self.named("began", "ended"):
            if event.name == "began":
                running.add(event.number)
            else:
                running.discard(event.number)
            most = max(most, len(running))
        return most
