"""Runs the processes of one scenario: Redis, the model, and workers or agents without coordq."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.processes import BenchmarkProcess, wait_until
from benchmarks.realistic.deployment import Deployment
from benchmarks.redis_server import BenchmarkServer
from benchmarks.swarm.scenario import WARM_UP, SwarmEventReader, SwarmScenario
from chaos.system.process_tree import environment

START_S: Final = 300.0
POLL_S: Final = 0.5


class SwarmKind(NamedTuple):
    """A way to write an agent. Its key in KINDS is the name of its task."""

    title: str
    file: str
    agents: int
    """How many run by default. Small agents need a larger number to show their memory."""
    modules: tuple[str, ...] = ()
    """What the file imports, beyond the packages of the quick tests."""


_OPENAI: Final = ("openai",)
_LANGGRAPH: Final = ("langgraph", "langchain_openai")
KINDS: Final = {
    "steps": SwarmKind("steps", "step_agent.py", 2_000),
    "async": SwarmKind("`durable_models`, async", "sdk_agents.py", 200, _OPENAI),
    "def": SwarmKind("`durable_models`, `def`", "sdk_agents.py", 200, _OPENAI),
    "langgraph": SwarmKind("LangGraph", "graph_agent.py", 200, _LANGGRAPH),
    "langgraph-streamed": SwarmKind(
        "LangGraph, 200 chunks an answer", "graph_agent.py", 50, _LANGGRAPH
    ),
}
USUAL_KINDS: Final = ("steps", "async", "def", "langgraph")


class BareCost(NamedTuple):
    """What all agents of a scenario have used without coordq."""

    cpu_s: float
    memory_kb: float


class SwarmFleet(Deployment):
    """A deployment for a scenario. A wait for its agents ends after `timeout_s`."""

    def __init__(self, server: BenchmarkServer, scenario: SwarmScenario, timeout_s: float) -> None:
        super().__init__(server)
        self.scenario = scenario
        self.events = SwarmEventReader(self.processes.folder)
        self._timeout_s = timeout_s
        self._warm_ups = 0
        self.processes.env = scenario.as_environment(self.processes.folder)
        if scenario.kind != "steps":
            self._start_provider()

    def _start_provider(self) -> None:
        command = [sys.executable, "-P", "-m", "benchmarks.swarm.slow_provider"]
        provider = self.processes.start("provider", command)
        url = wait_until(provider.log_tail, "the provider has printed its URL")
        assert url.startswith("http"), url
        self.processes.env |= {"OPENAI_BASE_URL": url.strip(), "OPENAI_API_KEY": "none"}

    def add_workers(self, amount: int, slots: int) -> list[BenchmarkProcess]:
        """Starts workers, and returns once each has run an agent."""
        file = Path(__file__).with_name(KINDS[self.scenario.kind].file)
        options = ("--concurrency", str(slots))
        wanted = self.events.warm_processes() + amount
        workers = [self.start_worker(*options, agents=str(file)) for _ in range(amount)]

        def are_warm() -> bool:
            for worker in workers:
                assert worker.alive, worker.log_tail()
            self.run(self.scenario.kind, number=WARM_UP)
            self._warm_ups += 1
            return self.events.warm_processes() >= wanted

        self.wait_for_idle_processes(amount, within_s=START_S)
        wait_until(are_warm, "each worker has run an agent", within_s=START_S)
        return workers

    def enqueue_agents(self) -> None:
        """Enqueues all agents of the scenario."""
        numbers = range(self.scenario.agents)
        self.client.tasks.enqueue_many([(self.scenario.kind, {"number": one}) for one in numbers])

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        """Polls so seldom that the agents keep the machine. Raises TimeoutError."""

        def after_pause() -> bool:
            time.sleep(POLL_S)
            return condition()

        wait_until(after_pause, what, within_s=self._timeout_s)

    def wait_for_agents(self) -> int:
        """Returns how many agents have succeeded, once all have ended or the time is up."""

        def have_ended() -> bool:
            queue = self.client.queues.get("default")
            return queue.succeeded + queue.failed >= queue.enqueued

        with suppress(TimeoutError):
            self.wait(have_ended, "all agents have ended")
        succeeded = self.client.queues.get("default").succeeded - self._warm_ups
        if succeeded < self.scenario.agents:
            print(self._workers[-1].log_tail(), file=sys.stderr)
        return succeeded

    def run_without_coordq(self) -> BareCost:
        """Runs all agents in one plain process."""
        command = [sys.executable, "-P", "-m", "benchmarks.swarm.without_coordq"]
        variables = environment(**self.processes.env)
        output = subprocess.check_output(command, env=variables, timeout=self._timeout_s)
        return BareCost(*json.loads(output))
