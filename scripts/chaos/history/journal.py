"""Journals: what processes have recorded, one line for each fact. They survive the processes.

Only one process writes a file. It opens the file with O_APPEND, and each line is one write. So
after a SIGKILL all lines are complete, except perhaps the last one. Fields are separated by tabs.

A producer
    enqueueing <id> <unique key> <limits>
    enqueued, duplicate <id> <name> <unique key> <requested ms> <ms>
    cancelled <id> <answer>
    flow-submitting <id> <ids by key, JSON> <ms>
    flow-submitted <id> <requested ms> <ms>
    publishing <id>
    published <id> <producer> <stream> <receivers> <requested ms> <ms>
    channel-full <channel> <rejected messages>
    turn-said <id> <producer> <stream> <turn> <requested ms> <ms>
A producer's thread for the plan and the memory
    state-began, state-finished <producer>
    plan-synced <replica> <rounds> <began ms> <ms>
    plan-final <replica> <state, JSON> <began ms> <ms>
    memory-calling <kind> <fact> <ms>
    memory-entry <fact> <id>
    memory-returned <entries found> <ms>
    memory-final <entries, JSON> <began ms> <ms>
A handler
    process-began <pid> <pid of its worker>
    run-began <id> <fence> <attempt> <ms>
    run-ended <id> <fence> <outcome> <ms>
    child-added <id>
    parent-results <id> <fence> <results, JSON>
    resource-answer <id> <fence> <answer>
    charged <order> <id> <fence>
    descendant-added <order> <id>
    answer-received <task or session> <question> <answer, JSON> <ms>
    poll-opening <session>
A handler of `agent_runs`; each line has <research> <ms> after its kind
    step-began <id> <step> <fence> <serial> <cost> <called ms>
    step-returned <id> <step> <result, JSON>
    approval-received <id> <number> <proposal, JSON> <value, JSON>
    approval-accepted <request>
    budget-set <cap>
    output-refused <code>
    run-reviewed <items, steps, results and spending, JSON>
A handler of `sagas`
    saga-attempt <id> <ms> <step> <fence> <attempt> <max attempts>
    saga-outcome <id> <ms> <step> <status> <fence> <attempt> <position>
A handler of `limited_steps`
    limited-call <id> <fence> <limits> <units> <asked ms> <began ms> <ms>
A member of `teams`; each line has <job> <ms> after its kind
    team-member <speaker> <turn> <id> <job that it sees> <tenant that it sees>
    team-call <speaker> <turn> <call> <call that led to it> <fence> <pid>
    team-stored <call>
    team-sent <speaker> <turn>
A producer's thread of `team_users`, likewise
    team-planned <kind> <tenant> <budget>
    team-enqueued, team-cancelled
    team-reviewed <began ms> <error of the stream> <items, JSON> <bill, JSON>
The hook `on_end`
    end-reported <id> <version> <state>
A listener
    voted <session> <voter> <began ms> <ms>
    delivery-began <process> <run> <group> <id> <attempt> <ms>
    delivery-ended <process> <run> <group> <id> <attempt> <outcome> <ms>
    delivery-returned <group> <id> <ms>
An event tailer
    event <at> <kind> <subject> <version> <fence> <queue> <name> <detail>
    gap <last entry read> <oldest entry>
    rewind <oldest entry>
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from coordq.base import clock

TAB: Final = "\t"


def monotonic_ms() -> int:
    """Now, by the clock that all processes of the machine share, and that no fault changes."""
    return int(clock.monotonic() * 1000)


def seconds_until(ms: int) -> float:
    """The time until a moment of `monotonic_ms`; 0 if it has passed."""
    return max(0, ms - monotonic_ms()) / 1000


class Journal:
    """A journal, opened for writing."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def write(self, *fields: object) -> None:
        """Adds a line."""
        os.write(self._file, (TAB.join(map(str, fields)) + "\n").encode())

    def write_all(self, lines: list[tuple[object, ...]]) -> None:
        """Adds lines with one write."""
        text = "".join(TAB.join(map(str, fields)) + "\n" for fields in lines)
        os.write(self._file, text.encode())

    def close(self) -> None:
        """Closes the file."""
        os.close(self._file)


def lines(path: Path) -> Iterator[list[str]]:
    """Yields the fields of each complete line of a journal, in order."""
    with path.open(encoding="utf-8", newline="\n") as file:
        for line in file:
            if line.endswith("\n"):
                yield line[:-1].split(TAB)


def all_lines(folder: Path, pattern: str) -> Iterator[list[str]]:
    """Yields the lines of all journals whose name matches, file by file."""
    for path in sorted(folder.glob(pattern)):
        yield from lines(path)
