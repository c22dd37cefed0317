"""The application around the recipes of from-celery.md. Its functions log their calls in files."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

__all__ = ["index_page", "post", "run_converter", "set_status", "write_export"]


def _log(name: str, line: str) -> int:
    """Adds a line, and returns how many the file has."""
    path = Path(f"{name}.calls")
    with path.open("a") as file:
        file.write(f"{line}\n")
    return len(path.read_text().splitlines())


def post(url: str) -> Any:
    """Does what the end of the URL says."""
    calls = _log(url, "call")
    if url.endswith("down") or (url.endswith("flaky") and calls == 1):
        raise ConnectionError
    if url.endswith("bug"):
        raise KeyError(url)
    while url.endswith("deploy") and not Path("deployed").exists():
        time.sleep(0.05)
    return object() if url.endswith("not-json") else "sent"


write_export = post


def set_status(job_id: str, status: str) -> None:
    _log(job_id, status)


def index_page(_page: int) -> None:
    time.sleep(0.05)


def run_converter(_path: str) -> None:
    time.sleep(3600)
