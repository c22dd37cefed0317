"""An operator's drill: Redis fills up, all tools name the cause, and the runbook ends it."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

import pytest

import coordq
from coordq.errors import RedisFull
from tests.fleet.supervisor.supervisor_process import SupervisorProcess
from tests.interfaces.metrics.prometheus_server import DEPLOY, Prometheus
from tests.scraping import address_of
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.long

APP = """
import asyncio, itertools, os
import coordq

agent = coordq.Agent("shop", task_defaults={"max_attempts": 1})

@agent.task
def report(size: int = 0) -> str:
    return "x" * size

@agent.task
async def importer(ctx: coordq.Context, stop: str) -> None:
    for row in itertools.count():
        await ctx.checkpoint(row)
        await ctx.spawn("report")
        await ctx.publish("rows", {"row": row})
        await ctx.emit(row)
        if os.path.exists(stop):
            return
        await asyncio.sleep(0.3)

@agent.on("rows", max_deliveries=1)
def on_row(row: int) -> None:
    report.delay()
"""
TEXT = "x" * 50_000
RUNBOOK = (DEPLOY.parents[1] / "docs/production/troubleshooting.md").read_text()
NAMES = {"QUEUE": "runaway", "TOPIC": "audit", "GROUP": "forgotten"}
FILLERS: dict[str, Callable[[coordq.Client], object]] = {
    "A backlog": lambda client: client.tasks.enqueue("mail", {"text": TEXT}, queue="runaway"),
    "Results": lambda client: client.tasks.run("report", {"size": len(TEXT)}, timeout=60),
    "Messages": lambda client: client.bus.publish("audit", TEXT),
}
CAUSES = {
    "A backlog": "backlog of runaway",
    "Results": "results of default",
    "Messages": "messages of audit",
}


class Dashboard(ProcessTree):
    """`coordq dashboard`."""

    ready_text = "http://"

    def __init__(self, folder: Path, url: str) -> None:
        super().__init__(folder)
        self._url = url

    def command(self) -> list[str]:
        return [sys.executable, "-m", "coordq", "dashboard", "--url", self._url, "--port", "0"]


def fetch(url: str) -> str:
    with urllib.request.build_opener(urllib.request.HTTPCookieProcessor()).open(url) as response:
        return str(response.read().decode())


def commands_of(section: str) -> list[list[str]]:
    """Returns the commands below a paragraph of the runbook, with the drill's names."""
    (block,) = re.findall(rf"\*\*{section}\.\*\*.*?```sh\n(.*?)```", RUNBOOK, re.DOTALL)
    return [[NAMES.get(word, word) for word in line.split()] for line in block.splitlines()]


@pytest.mark.parametrize("section", FILLERS)
def test_the_fleet_comes_back(server_binary: Path, tmp_path: Path, section: str) -> None:
    """A task and a listener write all the time, and have one attempt."""
    (tmp_path / "tester.py").write_text(APP)
    with ExitStack() as stack:
        start = stack.enter_context
        url = start(Server(server_binary, maxmemory="80mb")).url
        client = start(coordq.connect(url))
        start(WorkerProcess(tmp_path, url, "main"))
        supervisor = start(SupervisorProcess(tmp_path, url, "main", health_port=0, lease_s=60))
        prometheus = start(Prometheus(tmp_path, {address_of(supervisor): "main"}))
        overview = re.findall(r"http://\S+", start(Dashboard(tmp_path, url)).log())[0]
        client.bus.add_group(coordq.ConsumerGroup("forgotten", ("audit",)))
        client.bus.set_channel_capacity("audit", max_entries=10_000, max_bytes=10**9)
        running = client.tasks.enqueue("importer", {"stop": str(tmp_path / "stop")})
        wait_until(lambda: running.describe().state == "running")

        def run(*words: str, check: bool = True) -> str:
            command = [sys.executable, "-m", *words, "--url", url]
            return subprocess.run(command, check=check, capture_output=True, text=True).stdout

        def alert() -> str:
            alerts = json.loads(fetch(f"http://{prometheus.address}/api/v1/alerts"))["data"][
                "alerts"
            ]
            return str([one for one in alerts if "CoordqRedisNearlyFull" in str(one["labels"])])

        with suppress(RedisFull):
            for sent in count():
                assert sent < 2000
                FILLERS[section](client)

        cause = CAUSES[section]
        assert f"estimated: {cause}" in " ".join(run("coordq", "doctor", check=False).split())
        wait_until(lambda: f"estimated: {cause}" in fetch(overview))
        wait_until(lambda: cause in alert())

        *questions, remedy = commands_of(section)
        for words in questions:
            assert NAMES["GROUP"] in run(*words)
        run(*remedy, "--yes")

        wait_until(lambda: alert() == "[]")
        wait_until(lambda: "estimated:" not in fetch(overview))
        assert client.tasks.run("report", {"size": len(TEXT)}, timeout=60) == TEXT
        (tmp_path / "stop").touch()
        running.result(60)
        assert client.tasks.count(state="failed").count == 0
        assert not client.bus.dead_letters.list()
