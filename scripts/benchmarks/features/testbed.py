"""What a group of rows runs on: a Redis for each side, clients, processes and seeded data."""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from functools import cache, cached_property
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final
from unittest.mock import patch

import redis

import coordq
from benchmarks.comparisons.compare_peers import install
from benchmarks.features.service import Service
from benchmarks.features.timing import TIMEOUT_S, Side
from benchmarks.redis_server import BenchmarkServer
from chaos.system.process_tree import environment

APPS: Final = Path(__file__).with_name("apps")
COORDQ: Final = (sys.executable, "-m", "coordq")
PEER_PACKAGES: Final = "faststream[redis]==0.7.9 bullmq==3.4.4 hiredis==3.5.0 uvloop==0.24.0"
ENVIRONMENT: Final = {
    "COORDQ_MEMORY_EMBEDDER": "none",
    "LANGSMITH_TRACING": "false",
    "NO_PROXY": "127.0.0.1",
    "OPENAI_AGENTS_DISABLE_TRACING": "1",
    "OPENAI_API_KEY": "none",
}
IGNORED_VARIABLES: Final = ("COORDQ_", "LANGCHAIN_", "LANGSMITH_", "OPENAI_", "OTEL_")
_numbers = count()


def unique() -> str:
    """Returns a name that this run has not used."""
    return f"n{next(_numbers)}"


@cache
def _vocabulary(seed: int) -> list[str]:
    syllables = [first + second for first in "bdfgklmnprstvz" for second in "aeiou"]
    draw = random.Random(seed)
    return ["".join(draw.choices(syllables, k=draw.randint(2, 4))) for _ in range(20_000)]


class Testbed(ExitStack):
    """Ends all that it has started when its block ends."""

    def __init__(self, seed: int, scale: float, peers_folder: Path) -> None:
        super().__init__()
        self.random = random.Random(seed)
        self._seed = seed
        self._scale = scale
        self._peers_folder = peers_folder
        self.folder = Path(self.enter_context(TemporaryDirectory(prefix="coordq-bench-")))
        self.server = self.enter_context(BenchmarkServer())
        self.peer_server = self.enter_context(BenchmarkServer())

        signals = self.folder / "signals"
        os.mkfifo(signals)
        self._signals = self.enter_context(os.fdopen(os.open(signals, os.O_RDWR)))
        env = {
            name: value
            for name, value in environment().items()
            if not name.startswith(IGNORED_VARIABLES)
        }
        env |= ENVIRONMENT | {"COORDQ_URL": self.server.url, "PEER_URL": self.peer_server.url}
        self.enter_context(patch.dict(os.environ, env, clear=True, SIGNALS=str(signals)))

        self.client = self.enter_context(coordq.connect(redis_timeout=TIMEOUT_S))
        self.raw: Any = self.enter_context(redis.Redis.from_url(self.peer_server.url))
        """A client of redis-py for the peers' Redis."""
        self._runner = self.enter_context(asyncio.Runner())

    # -- data --

    def size(self, nominal: int) -> int:
        """Moves a size by up to a tenth, so that no code can be tuned to the exact number."""
        factor = random.Random(f"{self._seed} {nominal}").uniform(0.9, 1.1)
        return max(min(nominal, 10), round(nominal * factor * self._scale))

    def words(self, amount: int) -> str:
        """Returns words whose frequencies follow Zipf's law, as in a natural language."""
        known = _vocabulary(self._seed)
        ranks = (int(len(known) ** self.random.random()) for _ in range(amount))
        return " ".join(known[rank - 1] for rank in ranks)

    def text(self, length: int) -> str:
        """Returns a string of about this many characters."""
        length = self.size(length)
        return self.words(length // 4)[:length]

    # -- sides --

    def ours(self, call: Callable[[], object], *services: Service, **options: Any) -> Side:
        """Returns coordq's side of a row. `options` are the other fields of `Side`."""
        return Side("coordq", call, self.server, services, **options)

    def theirs(
        self, title: str, call: Callable[[], object], *services: Service, **options: Any
    ) -> Side:
        """Returns the side of a peer or a floor."""
        return Side(title, call, self.peer_server, services, **options)

    def batch(self, size: int, send: Callable[[dict[str, Any]], object]) -> None:
        """Sends work, and waits until handlers have called `link.count` for it `size` times."""
        name = unique()
        send({"batch": name, "size": size})
        assert self._signals.readline() == f"{name}\n"

    @cached_property
    def async_client(self) -> coordq.AsyncClient:
        """A client for the coroutines that `run` runs."""
        client = self._runner.run(coordq.connect_async(redis_timeout=TIMEOUT_S).__aenter__())
        self.callback(self.run, client.close)
        return client

    def run(self, call: Callable[[], Awaitable[object]], times: int = 1) -> None:
        """Awaits calls one after the other."""

        async def repeat() -> None:
            for _ in range(times):
                await call()

        self._runner.run(repeat())

    # -- processes --

    def service(
        self,
        command: Callable[[], Sequence[object]],
        is_ready: Callable[[Service], object],
        **options: Any,
    ) -> Service:
        """Declares a process. `options` are the other fields of `Service`."""
        service = Service(command, is_ready, self.folder / f"{unique()}.log", **options)
        self.callback(service.stop)
        return service

    def worker(self, app: str, *options: str, until: str, **env: str) -> Service:
        """Declares a worker, which is ready once the task or consumer group `until` exists."""

        def is_ready(_: Service) -> bool:
            tasks = [task.name for task in self.client.catalog.list()]
            return until in tasks or until in [group.name for group in self.client.bus.groups()]

        quiet = ("--processes=1", "--no-log-tasks", "--log-level=error", "--lease=2m")
        command = [*COORDQ, "worker", APPS / f"{app}.py", *quiet, *options]
        return self.service(lambda: command, is_ready, env=env)

    def peer(self, role: str) -> Service:
        """Declares a process of `apps/peer_queues.py`, which first calls the function `role`."""

        def command() -> list[object]:
            python = install("pip", PEER_PACKAGES, self._peers_folder) / "bin/python"
            return [python, "-m", "benchmarks.features.apps.peer_queues"]

        return self.service(command, lambda service: service.ask(role))
