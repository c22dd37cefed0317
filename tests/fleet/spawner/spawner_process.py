"""Spawner processes for tests: `coordq fleet up` and the workers that it starts."""

from __future__ import annotations

import re
import signal
import sys
import textwrap
from pathlib import Path
from typing import Any

from coordq import Client, connect
from coordq.base.process_table import signal_session
from coordq.fleet.supervisor.spawner_registry import list_spawners
from coordq.interfaces.cli.fleet.spawner_requests import send_fleet_command
from tests.waiting import wait_until
from tests.work.worker.process_tree import ProcessTree
from tests.work.worker.worker_process import AGENT

MORE = """
    @agent.task
    async def about() -> dict:
        '''Returns where and how it runs.'''
        print("said by a handler")
        return {
            "level": os.environ.get("LEVEL"),
            "secret": os.environ.get("COORDQ_WORKER_ZONE"),
            "folder": os.getcwd(),
        }

    @agent.task(max_attempts=1)
    async def chatty(path: str) -> str:
        '''Prints until the file `path` exists.'''
        with open(path + ".started", "a") as started:
            started.write(f"{os.getpid()} 0 0\\n")
        while not Path(path).exists():
            print("x" * 1000)
            await asyncio.sleep(0.002)
        return "done"

    @agent.task
    async def quick(path: str, number: int) -> int:
        '''Writes a line for each run.'''
        await asyncio.sleep(0.02)
        with open(path, "a") as lines:
            lines.write(f"{number}\\n")
        return number
"""
GROUP = """
[groups.web]
targets = ["./tester.py"]
heartbeat_interval = "0.3s"
lease = "30s"
restart = { initial_delay = "0.1s", max_delay = "1s" }
"""


class SpawnerProcess(ProcessTree):
    """Runs `coordq fleet up` with a fleet file of its own. Use it as a context manager."""

    ready_text = "started: pid"

    def __init__(self, folder: Path, url: str, namespace: str, text: str, **options: str) -> None:
        super().__init__(folder)
        self.file = folder / "fleet.toml"
        self.file.write_text(f'url = "{url}"\nnamespace = "{namespace}"\n{text}')
        self.agents = folder / "tester.py"
        self.agents.write_text(textwrap.dedent(AGENT) + textwrap.dedent(MORE))
        self._options = options
        self._where = url, namespace

    def command(self) -> list[str]:
        options = [word for name, value in self._options.items() for word in (f"--{name}", value)]
        return [sys.executable, "-m", "coordq", "fleet", "up", str(self.file), *options]

    def wait_until_serving(self, *, times: int = 1) -> None:
        """Wait until that many processes have started serving since the beginning."""
        pattern = re.compile(r"^\d\d:\d\d:\d\d fleet \S+ \S+ serves$", re.MULTILINE)

        def seen() -> bool:
            assert self.running, self.log()
            return len(pattern.findall(self.log())) >= times

        wait_until(seen, what=f"{times} processes that serve")

    def workers(self) -> list[int]:
        """Return the process ids of all workers that were ever started, in order."""
        pattern = r" (?:worker|supervisor) \S+ started: pid (\d+)"
        return [int(pid) for pid in re.findall(pattern, self.log())]

    def _connect(self) -> Client:
        url, namespace = self._where
        return connect(url, namespace=namespace)

    def status(self) -> dict[str, Any]:
        """Return the spawner's status in Redis; empty if it has none."""
        with self._connect() as client:
            found = client.engine.run(list_spawners())
        return found[0] if found else {}

    def group(self, name: str = "web") -> dict[str, Any]:
        """Return the status of one group, as soon as there is one."""

        def said() -> dict[str, Any] | None:
            groups: list[dict[str, Any]] = self.status().get("groups", [])
            return next((group for group in groups if group["name"] == name), None)

        found = wait_until(said, what=f"the status of group {name}")
        assert found is not None
        return found

    def order(self, **message: Any) -> tuple[str, list[str]]:
        """Send a command; return the result, and the progress messages before it."""
        progress: list[str] = []
        with self._connect() as client:
            _, text = send_fleet_command(
                client.engine, message, fleet="", timeout_s=60, on_progress=progress.append
            )
        return text, progress

    def __exit__(self, *raised: object) -> None:
        super().__exit__(*raised)
        for pid in self.workers():
            signal_session(pid, signal.SIGKILL)


def events(client: Client, *kinds: str) -> list[tuple[str, str, str]]:
    """Return kind, subject and detail of all events of these kinds."""
    return [
        (event.kind, event.subject, event.detail)
        for event in client.events()
        if event.kind in kinds
    ]
