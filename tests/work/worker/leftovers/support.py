"""Looks up the processes that handlers have started."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path


def state_of(pid: int) -> str:
    """Return the letter that `ps` shows, which is "Z" for any process that has exited."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0].replace("X", "Z")
    return "Z"


def alive(file: Path) -> list[int]:
    """Return those of the pids in a file that still run."""
    pids = map(int, file.read_text().split()) if file.exists() else ()
    return [pid for pid in pids if state_of(pid) != "Z"]
