"""Measures how well 100 agents on four default workers use a provider's limit on tokens.

The provider has a token bucket of its own, with the same quota as coordq's limit. Prompts have 100
to 20,000 tokens, and answers up to 1,000. A call takes 0.2 to 1.2 seconds. Its estimate is the
prompt, guessed to within 10 %, plus the longest possible answer.
"""

from __future__ import annotations

import threading
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Final

from benchmarks.realistic.deployment import Deployment
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures
from coordq.base import clock

AGENTS: Final = 100
WORKERS: Final = 4
CALLS: Final = 8
QUOTA: Final = 300_000
PERIOD_S: Final = 10


class _Request(StreamRequestHandler):
    server: _Provider

    def handle(self) -> None:
        retry_after_s = self.server.admit(int(self.rfile.readline()))
        self.wfile.write(f"{retry_after_s}\n".encode())


class _Provider(ThreadingTCPServer):
    """Gets the tokens of a call, and answers 0, or after how many seconds it would fit."""

    request_queue_size = AGENTS

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self._lock = threading.Lock()
        self._level = float(QUOTA)
        self.first_at = 0.0
        self.last_at = 0.0
        self.tokens = 0
        self.calls = 0
        self.refusals = 0

    def admit(self, tokens: int) -> float:
        with self._lock:
            now = clock.monotonic()
            self._level = min(QUOTA, self._level + (now - self.last_at) * QUOTA / PERIOD_S)
            self.first_at = self.first_at or now
            self.last_at = now
            self.calls += 1
            if tokens > self._level:
                self.refusals += 1
                return (tokens - self._level) * PERIOD_S / QUOTA
            self._level -= tokens
            self.tokens += tokens
            return 0.0


def _run_agents(server: BenchmarkServer, limits: list[str]) -> Figures:
    with _Provider() as provider, Deployment(server) as deployment:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        deployment.callback(provider.shutdown)
        deployment.client.limits.set("provider", quota=(QUOTA, PERIOD_S))
        for _ in range(WORKERS):
            deployment.start_worker()
        deployment.wait_for_idle_processes(WORKERS)
        arguments = {"port": provider.server_address[1], "calls": CALLS, "limits": limits}
        with deployment.measure(AGENTS * CALLS) as used:
            for seed in range(AGENTS):
                deployment.client.tasks.enqueue("research", arguments | {"seed": seed})
            deployment.drain()
        finished = deployment.client.queues.get("default").succeeded
    # The bucket was full at the start.
    available = QUOTA * (1 + (provider.last_at - provider.first_at) / PERIOD_S)
    return {
        "agents that finished": finished,
        "share of the limit used, %": 100 * provider.tokens / available,
        "calls refused with 429, %": 100 * provider.refusals / provider.calls,
        "Redis CPU for each paid call, ms": used.redis_cpu_us / 1000,
    }


def token_limit(server: BenchmarkServer) -> Figures:
    """Compares limits on steps with agents that only wait after each 429."""
    ways = {"limits on steps": ["provider"], "only RateLimited": []}
    return {
        f"{way}: {name}": value
        for way, limits in ways.items()
        for name, value in _run_agents(server, limits).items()
    }
