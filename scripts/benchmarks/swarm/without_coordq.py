"""The process that runs a scenario's agents as asyncio tasks or threads, and prints their cost."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from time import process_time

import uvloop

from benchmarks.redis_server import peak_rss_kb, reset_peak_rss
from benchmarks.swarm.scenario import WARM_UP, SwarmScenario, current_scenario


def _load_agent(scenario: SwarmScenario) -> Callable[[int], Awaitable[None]]:
    """Imports only the libraries that this kind of agent needs, as its worker does."""
    if scenario.kind == "steps":
        from benchmarks.swarm import step_agent

        return step_agent.bare
    if scenario.kind.startswith("langgraph"):
        from benchmarks.swarm import graph_agent

        return graph_agent.bare
    from benchmarks.swarm import sdk_agents

    if scenario.kind == "async":
        return sdk_agents.bare_async
    threads = ThreadPoolExecutor(scenario.agents)
    return lambda number: asyncio.wrap_future(threads.submit(sdk_agents.bare_sync, number))


async def _measure(scenario: SwarmScenario) -> None:
    run_agent = _load_agent(scenario)
    await run_agent(WARM_UP)
    before_kb = reset_peak_rss(os.getpid())
    before_s = process_time()
    await asyncio.gather(*map(run_agent, range(scenario.agents)))
    print(json.dumps([process_time() - before_s, peak_rss_kb(os.getpid()) - before_kb]))


if __name__ == "__main__":
    uvloop.run(_measure(current_scenario()))  # Workers use uvloop too.
