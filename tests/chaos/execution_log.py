"""Records what producers and handlers do while engines fail, and checks it afterwards.

Handlers write their number and fence to a file before they work. A producer keeps the ids that were
acknowledged. `ExecutionLog.check` compares both with the records and events of the surviving
server.
"""

from __future__ import annotations

import textwrap
import threading
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from coordq import Client
from coordq.errors import QueueFull, RedisFull, TaskNotFound
from coordq.work.tasks.model import Task
from tests.servers import Server
from tests.waiting import wait_until
from tests.work.shard_client import ShardClient
from tests.work.worker.worker_process import WorkerProcess

AGENT = """
    import asyncio
    from coordq.work.handlers.agent import Agent
    from coordq.work.handlers.context import Context

    agent = Agent("recorder")

    @agent.task(max_attempts=1)
    async def record(ctx: Context, n: int, book: str, seconds: float = 0.01) -> int:
        '''Writes itself down and works a little.'''
        with open(book, "a") as pages:
            pages.write(f"{n} {ctx.fence}\\n")
        await asyncio.sleep(seconds)
        return n
"""
FLEET_SETTINGS = {"beat_s": 0.5, "lease_s": 20.0, "concurrency": 8}
"""Settings of a fleet that loses no lease in a failover of some seconds."""


class ExecutionLog:
    """The executions of one test, in a file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._file = folder / "executions"

    def fleet(self, url: str, namespace: str, **settings: Any) -> WorkerProcess:
        """Returns a worker for `record`, and for the tester's tasks."""
        file = self.folder / "recorder.py"
        file.write_text(textwrap.dedent(AGENT))
        made = WorkerProcess(self.folder, url, namespace, **FLEET_SETTINGS | settings)
        targets = (str(file), str(made.file))
        return WorkerProcess(
            self.folder, url, namespace, **FLEET_SETTINGS | {"targets": targets} | settings
        )

    def args(self, number: int, *, seconds: float = 0.01) -> dict[str, Any]:
        """The arguments of a `record` task."""
        return {"n": number, "book": str(self._file), "seconds": seconds}

    def runs(self) -> list[tuple[int, int]]:
        """Every execution that began: number, fence."""
        text = self._file.read_text() if self._file.exists() else ""
        return [(int(n), int(fence)) for n, fence in map(str.split, text.splitlines())]

    def wait_for_runs(self, amount: int, *, within: float = 60) -> None:
        """Waits until so many executions have begun."""
        wait_until(lambda: len(self.runs()) >= amount, within=within, what=f"{amount} executions")

    def check(
        self, client: Client, acknowledged: dict[str, int], *, may_be_gone: bool = False
    ) -> list[str]:
        """Checks that each acknowledged task succeeded once; returns the ids that Redis has lost.

        The committed fence must be the highest under which a task ran, no fence may be granted
        twice, and the counters of each shard must be right.
        """
        wait_until(lambda: _is_idle(client), within=60, what="all work to be done")
        tasks: dict[str, Task] = {}
        for task_id in acknowledged:
            with suppress(TaskNotFound):
                tasks[task_id] = client.tasks.get(task_id)
        gone = [task_id for task_id in acknowledged if task_id not in tasks]
        assert may_be_gone or not gone, f"{len(gone)} acknowledged tasks are lost"
        fences: dict[int, list[int]] = {}
        for number, fence in self.runs():
            fences.setdefault(number, []).append(fence)
        for task_id, task in tasks.items():
            ran = fences.get(acknowledged[task_id], [])
            assert task.state == "succeeded", f"{task_id} is {task.state}: {task.error}"
            assert task.fence == max(ran, default=-1), f"{task_id} committed {task.fence} of {ran}"
        given = [fence for ran in fences.values() for fence in ran]
        assert len(set(given)) == len(given), "a fence was given out twice"
        commits = Counter(one.subject for one in client.events() if one.kind == "succeeded")
        assert max(commits.values(), default=0) <= 1, "a task was committed twice"
        for shard in range(client.engine.shards):
            ShardClient(client.engine, shard).audit()
        return gone

    def runs_of(self, number: int) -> int:
        """How often a number was executed."""
        return sum(n == number for n, _ in self.runs())


def _is_idle(client: Client) -> bool:
    stats = client.queues.get("default")
    return stats.ready == stats.running == stats.scheduled == 0


def wait_for_replica(primary: Server) -> None:
    """Waits until a replica has all that the primary has now."""
    _, offset, _ = primary.ask("ROLE")

    def has_caught_up() -> bool:
        _, _, replicas = primary.ask("ROLE")
        return any(int(reached) >= offset for _, _, reached in replicas)

    wait_until(has_caught_up, what="the replica to catch up")


class Producer:
    """Enqueues without pause, in a thread, until the block ends."""

    def __init__(self, client: Client, log: ExecutionLog, *, interval_s: float = 0.01) -> None:
        self.acknowledged: dict[str, int] = {}
        self.refused = 0
        """How often Redis had no room."""
        self._client, self._books = client, log
        self._interval_s = interval_s
        self._numbers = 0
        self._end = threading.Event()
        self._error: Exception | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)

    def wait_for(self, more: int, *, within: float = 90) -> None:
        """Waits until so many more tasks were acknowledged."""
        wanted = len(self.acknowledged) + more

        def there() -> bool:
            assert self._error is None, repr(self._error)
            return len(self.acknowledged) >= wanted

        wait_until(there, within=within, what=f"{more} more enqueues")

    def _run(self) -> None:
        try:
            while not self._end.wait(self._interval_s):
                self._enqueue(self._numbers)
                self._numbers += 1
        except Exception as error:  # noqa: BLE001 - the test raises it
            self._error = error

    def _enqueue(self, number: int) -> None:
        args = self._books.args(number)
        try:
            handle = self._client.tasks.enqueue("record", args)
        except RedisFull, QueueFull:
            self.refused += 1
            return
        self.acknowledged[handle.id] = number

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        tb: TracebackType | None,
    ) -> None:
        self._end.set()
        self._thread.join(60)
        assert self._error is None or error, repr(self._error)
