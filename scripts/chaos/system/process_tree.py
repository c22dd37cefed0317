"""Starts processes that cannot outlive this program, and signals whole process trees."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from coordq.base import settings

_SCRIPTS: Final = Path(__file__).resolve().parents[2]

# Asks the kernel to send SIGKILL when its parent dies (PR_SET_PDEATHSIG), then becomes the program.
_DIE_WITH_PARENT: Final = """
import ctypes, os, sys
if sys.platform == "linux":
    ctypes.CDLL(None).prctl(1, 9)
    if os.getppid() != int(sys.argv[1]):
        sys.exit("the parent has ended")
os.execv(sys.argv[2], sys.argv[2:])
"""


def environment(**changes: str) -> dict[str, str]:
    """The environment of a subprocess that imports packages of `scripts/`, with these changes."""
    values = settings.environment(**changes)
    known = values.get("PYTHONPATH")
    values["PYTHONPATH"] = f"{_SCRIPTS}{os.pathsep}{known}" if known else str(_SCRIPTS)
    return values


def spawn(
    command: Sequence[str], *, output: Path, env: dict[str, str] | None = None, pipes: bool = False
) -> subprocess.Popen[bytes]:
    """Starts a program in a session of its own, and appends its output to the file `output`.

    With `pipes`, its stdin and stdout are pipes instead. Call this from the main thread only: the
    kernel watches the thread that started the process.
    """
    prefix = [sys.executable, "-I", "-S", "-c", _DIE_WITH_PARENT, str(os.getpid())]
    with output.open("ab") as log:
        return subprocess.Popen(
            [*prefix, *command],
            stdin=subprocess.PIPE if pipes else subprocess.DEVNULL,
            stdout=subprocess.PIPE if pipes else log,
            stderr=log,
            env=env,
            start_new_session=True,  # Ctrl-C is for the run, which then ends its processes
        )


def tree(pid: int) -> list[int]:
    """Returns the pids of a process and of all below it, parents first."""
    below: dict[int, list[int]] = {}
    for child, parent in _parents():
        below.setdefault(parent, []).append(child)
    pids = [pid]
    for ancestor in pids:  # the loop also visits what it appends
        pids += below.get(ancestor, [])
    return pids


def _parents() -> list[tuple[int, int]]:
    """Returns (pid, parent's pid) of every process."""
    if not Path("/proc/self/stat").exists():
        listing = subprocess.run(["ps", "-A", "-o", "pid=,ppid="], capture_output=True, check=True)
        rows = [line.split() for line in listing.stdout.decode().splitlines()]
        return [(int(pid), int(parent)) for pid, parent in rows]
    pairs = []
    for entry in os.listdir("/proc"):  # noqa: PTH208 - names are all that is needed
        if entry.isdigit():
            with suppress(OSError):
                text = Path(f"/proc/{entry}/stat").read_text()
                pairs.append((int(entry), int(text.rpartition(")")[2].split()[1])))
    return pairs


def signal_all(pids: Sequence[int], number: signal.Signals) -> None:
    """Sends a signal to those of the processes that still exist."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def end(process: subprocess.Popen[bytes], *, grace_s: float = 0.0) -> None:
    """Ends a program and all below it: SIGTERM first if there is a grace period, then SIGKILL."""
    pids = tree(process.pid) if process.poll() is None else []
    signal_all(pids, signal.SIGCONT)
    if grace_s and pids:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(grace_s)
    signal_all([pid for pid in pids if pid != process.pid], signal.SIGKILL)
    if process.poll() is None:
        process.kill()
    process.wait()
    for pipe in (process.stdin, process.stdout):
        if pipe is not None:
            with suppress(OSError):
                pipe.close()
