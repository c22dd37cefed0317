"""1,000 agents on real workers each do a task, answer a ping and hear a broadcast."""

from __future__ import annotations

import asyncio
import runpy
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Final

import coordq
from benchmarks.processes import ProcessGroup, wait_until
from benchmarks.redis_server import BenchmarkServer, pss_mb
from benchmarks.tasks import Figures
from chaos.system import process_tree
from coordq import Client
from coordq.base import clock

TIMEOUT_S: Final = 120
NEWS: Final = "news"
SOURCE: Final = """
from coordq import Agent

FUNCTIONS = {{}}

def make_agent(name):
    received = []

    async def report() -> list[str]:
        return [name, *received]

    async def ping() -> str:  # only for plain calls: workers answer pings themselves
        return name

    async def hear(body: str) -> None:
        received.append(body)

    FUNCTIONS[name] = dict(task=report, ping=ping, broadcast=hear)
    agent = Agent(name)
    agent.task(name=name + ".report")(report)
    agent.on()(hear)
    return agent

globals().update((name, make_agent(name)) for name in {names!r})
"""


def thousand_agents(server: BenchmarkServer, agents: int = 1000, workers: int = 10) -> Figures:
    """Returns how many agents did each thing, and how long all took, also as plain calls."""
    print(
        f"thousand-agents: {agents:,} agents on {workers} workers of one process. Each has its own "
        "task and mailbox.\nHandlers do no work, and nothing is warmed up. A process answers a "
        "ping once for all its agents.\nPlain calls: the same handlers, awaited in turn in one "
        "process.\n"
    )
    names = [f"agent-{number}" for number in range(agents)]
    with ProcessGroup() as processes, coordq.connect(server.url) as client:
        whole = processes.write("all_agents.py", SOURCE.format(names=names))
        plain = asyncio.run(_plain_calls(runpy.run_path(str(whole))["FUNCTIONS"].values()))
        began = clock.monotonic()
        pids = []
        for number in range(workers):
            file = processes.write(f"w{number}.py", SOURCE.format(names=names[number::workers]))
            pids.append(processes.worker(file.stem, server.url, file.name, "--processes", "1").pid)
        _wait_until_registered(client, names)
        figures = {"start of workers until all are registered, s": clock.monotonic() - began}
        figures |= dict(sorted((_on_workers(client, names) | plain).items()))
        trees = [pid for parent in pids for pid in process_tree.tree(parent)]
        figures["memory of all workers, MiB"] = sum(map(pss_mb, trees))
    server.flush()
    return {f"{agents:,} agents, {label}": value for label, value in figures.items()}


def _wait_until_registered(client: Client, names: Sequence[str]) -> None:
    def is_complete() -> bool:
        time.sleep(0.1)  # the workers need the cores
        hosted = {agent.name for agent in client.agents.list() if agent.state == "hosted"}
        return hosted == set(names) and mailboxes <= {group.name for group in client.bus.groups()}

    mailboxes = {f"@{name}" for name in names}
    wait_until(is_complete, "all agents are registered", within_s=TIMEOUT_S)


def _on_workers(client: Client, names: Sequence[str]) -> Figures:
    def count_reports(*received: str) -> int:
        handles = client.tasks.enqueue_many((f"{name}.report", {}) for name in names)
        pairs = zip(names, handles, strict=True)
        return sum(handle.result(TIMEOUT_S) == [name, *received] for name, handle in pairs)

    def timed(label: str, call: Callable[[], Any]) -> Any:
        began = clock.monotonic()
        result = call()
        figures[f"{label}: on workers, ms"] = 1000 * (clock.monotonic() - began)
        return result

    figures: Figures = {}
    figures["task: done by"] = timed("task", count_reports)
    pings = timed("ping", lambda: client.fleet.ping(60))
    figures["ping: answered by"] = len({ping.name for ping in pings if ping.ok} & set(names))
    timed("broadcast", lambda: client.bus.broadcast(NEWS, wait=TIMEOUT_S))
    figures["broadcast: heard once by"] = count_reports(NEWS)  # as the agents themselves say
    return figures


async def _plain_calls(
    agents: Collection[Mapping[str, Callable[..., Awaitable[object]]]],
) -> Figures:
    figures = {}
    for label, args in (("task", ()), ("ping", ()), ("broadcast", (NEWS,))):
        began = clock.monotonic()
        for functions in agents:
            await functions[label](*args)
        figures[f"{label}: plain calls, ms"] = 1000 * (clock.monotonic() - began)
    return figures
