"""Tests of the example in docs/examples/research, with a real worker and a real web server."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Any

import httpx
import pytest

import coordq
from tests.fixtures.processes import NewWorker
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
FOLDER = Path(__file__).parents[2] / "docs/examples/research"
Calls = Callable[[str], list[str]]


@pytest.fixture
def web(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[httpx.Client]:
    """A client of the application, which shares a blob store with the test's workers."""
    for package in ("pydantic_ai", "fastapi", "uvicorn"):
        pytest.importorskip(package)
    monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path / "blobs"))
    monkeypatch.chdir(FOLDER)
    monkeypatch.delenv("RESEARCH_MODEL", raising=False)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, address = listener.fileno(), f"http://127.0.0.1:{listener.getsockname()[1]}"
        command = [sys.executable, "-m", "uvicorn", "research_web:app", "--fd", str(fd)]
        env = os.environ | {"COORDQ_URL": url}
        server = subprocess.Popen(command, env=env, pass_fds=[fd])
    with server, httpx.Client(base_url=address, timeout=120, trust_env=False) as made:
        try:
            yield made
        finally:
            server.kill()


@pytest.fixture
def calls(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Calls:
    """Reads the texts of the stand-ins' calls of one kind."""
    file = tmp_path / "calls.jsonl"
    monkeypatch.setenv("CALLS_FILE", str(file))
    return lambda wanted: [
        text for kind, text in map(json.loads, file.read_text().splitlines()) if kind == wanted
    ]


def read_events(web: httpx.Client, run: str) -> list[dict[str, Any]]:
    """Reads like a browser whose connection breaks after every fourth event."""
    items: list[dict[str, Any]] = []
    headers: dict[str, str] = {}
    while not items or items[-1]["kind"] != "end":
        with web.stream("GET", f"/runs/{run}/events", headers=headers) as response:
            for line in islice(filter(None, response.raise_for_status().iter_lines()), 8):
                field, _, value = line.partition(": ")
                if field == "id":
                    headers["Last-Event-ID"] = value
                else:
                    items.append(json.loads(value))
    return items


def texts_on_screen(items: list[dict[str, Any]]) -> list[str]:
    """The text of each step, without what was dropped."""
    steps: dict[tuple[str, str], list[str]] = defaultdict(list)
    for item in items:
        if item["kind"] == "chunk":
            steps[item["task_id"], item["step"]].append(item["chunk"])
        elif item["kind"] == "drop":
            del steps[item["task_id"], item["step"]][item["index"] :]
    return sorted("".join(chunks) for chunks in steps.values())


def research(web: httpx.Client) -> tuple[str, str, list[dict[str, Any]]]:
    """Follows and approves a run. Returns the draft that was shown, the report and the events."""
    run = web.post("/runs", params={"topic": "bees"}).json()["id"]

    def approve() -> str:
        (request,) = wait_until(lambda: web.get("/approvals").json(), what="a draft", within=120)
        web.post(f"/runs/{run}/approvals/{request['id']}").raise_for_status()
        return str(request["proposal"])

    with ThreadPoolExecutor() as pool:
        draft = pool.submit(approve)
        items = read_events(web, run)
    assert len(items) > 4 * 10, "the reader has reconnected ten times"
    return draft.result(), web.get(f"/runs/{run}/report").raise_for_status().text, items


@pytest.mark.long
def test_each_call_is_paid_once_and_the_budget_stops_a_loop(
    web: httpx.Client, calls: Calls, new_worker: NewWorker, client: coordq.Client
) -> None:
    """The handler runs three times. The two runs share a worker, whose start takes longest."""
    new_worker(targets=(str(FOLDER / "research_agents.py"),), lease_s=60)

    draft, report, items = research(web)

    assert (len(calls("model")), len(calls("search"))) == (12, 7)
    assert calls("publish") == [draft] == calls("model")[-1:]
    assert report == f"{draft}\n" + "A source.\n" * 300_000
    assert texts_on_screen(items) == sorted(calls("model"))

    run = web.post("/runs", params={"topic": "everything", "budget": 500}).json()["id"]

    assert "budget-exceeded" in web.get(f"/runs/{run}/report").json()["message"]
    costs = [step.cost for step in client.tasks.steps(run) if step.cost]
    assert sum(costs[:-1]) < 500 <= sum(costs) == client.tasks.budgets(run)[0].spent
    assert len(calls("model")) == 12 + len(costs)


@pytest.mark.parametrize(
    "crash_at", [n if n == 5 else pytest.param(n, marks=pytest.mark.long) for n in range(1, 13)]
)
def test_a_kill_repeats_only_the_interrupted_call(
    web: httpx.Client,
    calls: Calls,
    new_worker: NewWorker,
    monkeypatch: pytest.MonkeyPatch,
    crash_at: int,
) -> None:
    """The worker has one slot, so that no other call is in flight. Readers drop the lost text."""
    monkeypatch.setenv("CRASH_AT", str(crash_at))
    worker = new_worker(targets=(str(FOLDER / "research_agents.py"),), lease_s=60, concurrency=1)

    draft, report, items = research(web)

    answers = calls("model")
    assert (len(answers), len(calls("search")), len(worker.children())) == (13, 7, 2)
    assert calls("publish") == [draft] == answers[-1:]
    assert report == f"{draft}\n" + "A source.\n" * 300_000
    del answers[crash_at - 1]
    assert texts_on_screen(items) == sorted(answers)
    # No drop is needed if the worker was killed before it sent the words.
    assert [item["kind"] for item in items].count("drop") <= 1
