"""Run a command, such as ./scripts/test, on a machine that freezes now and then.

About every --gap seconds all processes of the command, or one of them, are frozen for at most
--longest milliseconds, as on a virtual machine whose host is busy. A test that fails only here
depends on being fast. No signals are sent, so a command that stops processes itself is not
disturbed. Needs Linux, cgroup v2, and root. The exit code is that of the command.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import subprocess
import time
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

LONGEST_TO_AVERAGE = 4
"""How much shorter than the longest freeze an average one is."""
THIS_PROCESS = "0"
"""In cgroup.procs: the process that writes it."""


@dataclass(frozen=True)
class FreezeTimes:
    """Random times for the freezes."""

    rng: random.Random
    gap: float
    longest: float

    def next_gap_s(self) -> float:
        """Seconds until the next freeze."""
        return self.rng.expovariate(1 / self.gap)

    def next_freeze_s(self) -> float:
        """Seconds that a freeze lasts."""
        return min(self.longest, self.rng.expovariate(LONGEST_TO_AVERAGE / self.longest))


class ControlGroup:
    """A control group: its processes, and all that they start, freeze together."""

    def __init__(self, path: Path) -> None:
        path.mkdir()
        self.path = path

    def pids(self) -> list[str]:
        """The pids of its processes."""
        return (self.path / "cgroup.procs").read_text().split()

    def add(self, pid: str) -> None:
        """Moves a process here; does nothing for one that has ended."""
        _move(pid, self.path)

    def freeze(self, seconds: float) -> None:
        """Freezes all its processes for so long."""
        switch = self.path / "cgroup.freeze"
        switch.write_text("1")
        try:
            time.sleep(seconds)
        finally:
            switch.write_text("0")

    def close(self) -> None:
        """Moves the remaining processes to the parent group, and removes this one."""
        for pid in self.pids():
            _move(pid, self.path.parent)
        self.path.rmdir()


def _move(pid: str, group: Path) -> None:
    with suppress(ProcessLookupError):
        (group / "cgroup.procs").write_text(pid)


def own_group() -> Path:
    """Returns the group of this process. Raises OSError where there is no cgroup v2."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    roots = [Path(mount[1]) for mount in mounts if mount[2] == "cgroup2"]
    lines = Path("/proc/self/cgroup").read_text().splitlines()
    paths = [line[3:] for line in lines if line.startswith("0::")]
    if not (roots and paths):
        raise OSError("cgroup v2 is not mounted here")
    return roots[0] / paths[0].lstrip("/")


def start(words: list[str], group: ControlGroup, own: Path) -> subprocess.Popen[bytes]:
    """Starts a command in a group. Raises OSError."""
    group.add(THIS_PROCESS)
    try:
        return subprocess.Popen(words)
    finally:
        _move(THIS_PROCESS, own)


def stutter(
    process: subprocess.Popen[bytes],
    all_processes: ControlGroup,
    single: ControlGroup,
    times: FreezeTimes,
) -> None:
    """Freezes all processes, or one of them, again and again until the command has ended."""
    while process.poll() is None:
        time.sleep(times.next_gap_s())
        pids = all_processes.pids()
        if not pids or times.rng.random() < 0.5:
            all_processes.freeze(times.next_freeze_s())
            continue
        single.add(times.rng.choice(pids))
        single.freeze(times.next_freeze_s())
        for pid in single.pids():
            all_processes.add(pid)


def main() -> int:
    """Runs the command; returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--gap", type=float, default=1.0, help="seconds between stops, on average")
    parser.add_argument("--longest", type=float, default=400, help="milliseconds")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    words = options.command[options.command[:1] == ["--"] :]
    if not words:
        parser.error("say which command to run")
    if min(options.gap, options.longest) <= 0:
        parser.error("--gap and --longest are more than 0")
    times = FreezeTimes(random.Random(options.seed), options.gap, options.longest / 1000)
    with ExitStack() as stack:
        try:
            own = own_group()
            all_processes = stack.enter_context(
                closing(ControlGroup(own / f"stutter-{os.getpid()}"))
            )
            single = stack.enter_context(closing(ControlGroup(all_processes.path / "one")))
        except OSError as error:
            parser.error(f"no control group could be made, which takes cgroup v2 and root: {error}")
        try:
            process = start(words, all_processes, own)
        except OSError as error:
            parser.error(f"the command could not be started: {error}")
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the command gets it as well, and decides
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        stutter(process, all_processes, single, times)
    code = process.returncode
    return code if code >= 0 else 128 - code  # as shells report signals
