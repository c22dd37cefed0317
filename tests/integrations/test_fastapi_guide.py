"""The application of the guide to FastAPI starts as the guide says, and works over HTTP."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

import coordq
from coordq import Client
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

ORDER = {"number": 7, "items": ["tea", "cup"]}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the application. It is not installed, and not on PYTHONPATH."""
    pytest.importorskip("fastapi")
    copy = tmp_path_factory.mktemp("project")
    shutil.copytree(DOCS / "examples/guides/fastapi_shop", copy, dirs_exist_ok=True)
    return copy


@pytest.fixture(scope="module")
def url(redis_url: str) -> str:
    """One namespace for all tests, since they share the processes."""
    return f"{redis_url}?ns=shop-{secrets.token_hex(4)}"


@pytest.fixture(scope="module")
def client(url: str) -> Iterator[Client]:
    """A client of the application's namespace."""
    with coordq.connect(url) as client:
        yield client


@contextmanager
def running(folder: Path, url: str, command: str, **options: Any) -> Iterator[None]:
    """Runs a command in the application's folder until the block ends."""
    words = [sys.executable, "-P", "-m", *command.split()]
    variables = os.environ | {"COORDQ_URL": url}
    with subprocess.Popen(words, cwd=folder, env=variables, **options) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.fixture(scope="module")
def web(folder: Path, url: str) -> Iterator[httpx.Client]:
    """An HTTP client for the application, whose two processes are running."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, address = listener.fileno(), f"http://127.0.0.1:{listener.getsockname()[1]}"
        with (
            running(folder, url, f"uvicorn shop.web:app --fd {fd}", pass_fds=[fd]),
            running(folder, url, "coordq worker ./workers"),
            httpx.Client(base_url=address, timeout=120, trust_env=False) as web,
        ):
            yield web


def events(web: httpx.Client, path: str) -> Iterator[Any]:
    """Reads server-sent events as they come, like `EventSource` in a browser."""
    with web.stream("GET", path) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        for line in filter(None, response.iter_lines()):
            yield json.loads(line.removeprefix("data: "))


def test_a_browser_follows_a_task(web: httpx.Client) -> None:
    """`client.tasks.follow` yields state and progress, and ends with the result."""
    quote = web.post("/quotes", json=ORDER).json()["id"]
    *_, last = events(web, f"/quotes/{quote}/events")

    assert (last["state"], last["progress"]["done"], last["cents"]) == ("succeeded", 2, 1300)


def test_a_flow_waits_for_its_approval(web: httpx.Client, client: Client) -> None:
    """The stream stays open meanwhile. The flow holds no worker, however long the person takes."""
    refund = web.post("/refunds", json=ORDER).json()["id"]
    stream = events(web, f"/refunds/{refund}/events")
    waiting = next(event for event in stream if event["nodes"]["review"] == "suspended")
    assert waiting["nodes"]["pay"] == "waiting"

    web.post(f"/refunds/{refund}/approval").raise_for_status()
    assert list(stream)[-1]["state"] == "succeeded"
    assert client.flows.result(refund) == {"pay": "paid 1300 cents"}


def test_a_failure_ends_the_stream(web: httpx.Client) -> None:
    """It is the last event, not an exception. Errors of requests become status codes."""
    refund = web.post("/refunds", json={"number": 8, "items": ["piano"]}).json()["id"]

    assert list(events(web, f"/refunds/{refund}/events"))[-1]["state"] == "failed"
    assert web.post(f"/refunds/{refund}/approval").status_code == 409
    assert web.get(f"/refunds/{coordq.new_id()}/events").status_code == 404


@pytest.mark.usefixtures("web")
def test_the_schedule_fires(client: Client) -> None:
    """The worker stores the schedule that stands beside a task, and fires it."""
    wait_until(lambda: client.tasks.list(name="count_open_refunds", state="succeeded"))

    assert [schedule.name for schedule in client.schedules.list()] == ["count_open_refunds"]


@pytest.mark.long
def test_its_unit_tests_pass(folder: Path) -> None:
    """They are in its own folder of tests, and use `coordq.testing`."""
    command = [sys.executable, "-m", "pytest"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stdout + done.stderr
    assert "5 passed" in done.stdout
