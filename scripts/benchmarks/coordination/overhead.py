"""Measures the share of their time that agents spend on coordination, for each strategy."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Final

import coordq
from benchmarks.coordination.etcd_cluster import EtcdCluster
from benchmarks.coordination.judge_group import JudgeGroup
from benchmarks.processes import ProcessGroup, wait_until
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import Figures
from chaos.system import process_tree
from coordq import AsyncConsensusGroup, Quorum
from coordq.base import clock
from coordq.coordination.gossip.node import GossipNode

SIZES: Final = (5, 50, 300)
STEPS: Final = 3
WORK_S: Final = 1.0
TIMEOUT_S: Final = 120
SPREAD_S: Final = 2
"""A member that gossip has missed learns much later, when it exchanges its whole state."""
TEAM: Final = 5
"""So many agents share a gossip member, and one of them has results that concern all."""
SLOTS: Final = ("--concurrency", str(max(SIZES)))
WORKLOAD: Final = """\
overhead: each agent takes {steps} steps in a row. In a step it waits {work_s:g} s, as for a model,
and shares a result of a few bytes. Starts are spread evenly over one step, after a warm-up.
  none          shares nothing: the error of the measurement
  queue         the step is a task on a worker, with a supervisor in lease mode
  etcd          commits the result to its own register, on 3 voters that sync to disk
  gossip        puts it into its member's metadata, and does not wait until the others know;
                5 agents share a member, as on a worker, but there are at least 5 members
  hybrid        as gossip, but every fifth agent first commits as in etcd
  hierarchical  as etcd, in two groups; every fifth agent then also commits in a top group
  verdicts      the step is a task that 4 judges each run and sign; the agent verifies that
% of time: all that a step takes beyond its work. CPU: of all processes, their idle cost included.
Not shown: a network, faults, writers of one register, the fourfold work of judges. Agents are
coroutines that share a client, and all runs on this machine: where its cores or the client are
saturated, the share is time in a backlog. Longer steps give smaller shares. The strategies promise
different things, so this is no ranking.
"""
AGENTS: Final = """
import asyncio
from coordq import Agent

agent = Agent("stepper")

@agent.task
async def step(result: str, work_s: float) -> str:
    return await asyncio.sleep(work_s, result)
"""


@dataclass(frozen=True, slots=True)
class Strategy:
    """How a result is made and shared."""

    step: Callable[[int, str, float], Awaitable[object]]
    """Takes the agent's number, its result and the seconds of work."""
    gossip: GossipMembers | None = None


class GossipMembers:
    """Members in this process, with the settings of workers. They end with `stack`."""

    def __init__(self, stack: AsyncExitStack) -> None:
        self._keys = [os.urandom(32)]
        self._members: list[tuple[GossipNode, dict[str, str]]] = []
        self._locks: dict[str, asyncio.Lock] = {}
        stack.push_async_callback(self._close)

    def grow(self, agents: int) -> None:
        """Adds the members for so many agents, and forgets all results."""
        for number in range(len(self._members), max(TEAM, agents // TEAM)):
            node = GossipNode(
                f"m{number}", namespace="bench", keys=self._keys, bind="127.0.0.1:0", metadata={}
            )
            self._members.append((node, {}))
        for node, _ in self._members[1:] * 2:  # the second time the first member knows all
            node.join([self._members[0][0].address])
        for node, results in self._members:
            results.clear()
            node.set_metadata(results)

    async def share(self, agent: int, result: str) -> None:
        """Begins to spread a result."""
        node, results = self._members[agent % len(self._members)]
        async with self._locks.setdefault(node.name, asyncio.Lock()):
            results[str(agent)] = result
            await asyncio.to_thread(node.set_metadata, results)  # as client.gossip does

    async def wait_until_all_know(self) -> float:
        """Waits for up to SPREAD_S; returns the share of members that have all the last results."""

        def knows_all(node: GossipNode) -> bool:
            return {member.name: member.metadata for member in node.members()} == newest

        newest = {node.name: results for node, results in self._members}
        behind = [node for node, _ in self._members]
        deadline = clock.monotonic() + SPREAD_S
        while behind and clock.monotonic() < deadline:
            await asyncio.sleep(0.25)
            behind = [node for node in behind if not knows_all(node)]
        return 1 - len(behind) / len(self._members)

    async def _close(self) -> None:
        await asyncio.gather(*(asyncio.to_thread(node.close) for node, _ in self._members))


async def _connect(stack: AsyncExitStack, cluster: EtcdCluster) -> AsyncConsensusGroup:
    stack.enter_context(cluster)
    return await stack.enter_async_context(
        coordq.connect_consensus_async(cluster.url, timeout=TIMEOUT_S)
    )


async def _tasks(stack: AsyncExitStack, url: str, quorum: Quorum | None) -> Strategy:
    if quorum:
        stack.enter_context(JudgeGroup(url, agents=AGENTS, words=SLOTS))
    else:
        processes = stack.enter_context(ProcessGroup())
        processes.write("agents.py", AGENTS)
        processes.worker("worker", url, "agents.py", "--processes", "1", *SLOTS)
        processes.supervisor("supervisor", url)
        with coordq.connect(url) as observer:
            wait_until(lambda: observer.fleet.status().supervisors, "the supervisor starts")
    client = await stack.enter_async_context(coordq.connect_async(url))

    async def step(_: int, result: str, work_s: float) -> None:
        args = {"result": result, "work_s": work_s}
        if quorum:
            handle = await client.verdicts.enqueue("step", args, quorum=quorum)
            answer = (await handle.result(TIMEOUT_S)).value
        else:
            answer = await client.tasks.run("step", args, wait_timeout=TIMEOUT_S)
        if answer != result:
            raise AssertionError(f"a step returned {answer!r} instead of {result!r}")

    return Strategy(step)


async def _sharing(
    stack: AsyncExitStack,
    *clusters: EtcdCluster,
    top: EtcdCluster | None = None,
    gossip: GossipMembers | None = None,
) -> Strategy:
    """Each agent commits in one of `clusters`, and every fifth in `top`; then it gossips."""
    groups = [await _connect(stack, cluster) for cluster in clusters]
    top_group = await _connect(stack, top) if top else None
    versions: dict[str, int] = {}

    async def commit(group: AsyncConsensusGroup, key: str, result: str) -> None:
        versions[key] = (await group.set(key, result, if_version=versions.get(key, 0))).version

    async def step(agent: int, result: str, work_s: float) -> None:
        await asyncio.sleep(work_s)
        if groups:
            await commit(groups[agent % len(groups)], f"agent-{agent}", result)
        if top_group and agent % TEAM == 0:
            await commit(top_group, f"team-{agent}", result)
        if gossip:
            await gossip.share(agent, result)

    return Strategy(step, gossip)


STRATEGIES: Final[dict[str, Callable[[AsyncExitStack, str], Awaitable[Strategy]]]] = {
    "none": lambda stack, _: _sharing(stack),
    "queue": lambda stack, url: _tasks(stack, url, None),
    "etcd": lambda stack, _: _sharing(stack, EtcdCluster()),
    "gossip": lambda stack, _: _sharing(stack, gossip=GossipMembers(stack)),
    "hybrid": lambda stack, _: _sharing(stack, top=EtcdCluster(), gossip=GossipMembers(stack)),
    "hierarchical": lambda stack, _: _sharing(
        stack, EtcdCluster(), EtcdCluster(), top=EtcdCluster()
    ),
    "verdicts": lambda stack, url: _tasks(stack, url, Quorum()),
}


def _cpu_seconds(pids: Sequence[int]) -> dict[int, float]:
    """Reads Linux's CPU clocks (clock_getcpuclockid); the 10 ms of /proc are too coarse."""
    used = {}
    for pid in pids:
        with suppress(OSError):
            used[pid] = time.clock_gettime(~pid << 3 | 2)
    return used


async def measure(strategy: Strategy, agents: int, steps: int, work_s: float) -> Figures:
    """Runs the workload once."""

    async def run_agent(agent: int) -> float:
        due = began + work_s * agent / agents  # a late start counts too
        await asyncio.sleep(due - clock.monotonic())
        for number in range(steps):
            await strategy.step(agent, f"{agent}.{number}", work_s)
        return clock.monotonic() - due

    if strategy.gossip:
        strategy.gossip.grow(agents)
    await asyncio.gather(*(strategy.step(agent, "warm-up", 0) for agent in range(agents)))
    if strategy.gossip:
        await strategy.gossip.wait_until_all_know()
    before = _cpu_seconds(process_tree.tree(os.getpid()))
    began = clock.monotonic()
    total_s = sum(await asyncio.gather(*map(run_agent, range(agents))))
    figures = {"% of time": 100 * (1 - agents * steps * work_s / total_s)}
    if strategy.gossip:
        informed = await strategy.gossip.wait_until_all_know()
        figures[f"members up to date within {SPREAD_S} s, %"] = 100 * informed
    if after := _cpu_seconds(list(before)):
        cpu_s = sum(after[pid] - before[pid] for pid in after)
        figures["CPU per step, ms"] = 1000 * cpu_s / (agents * steps)
    return figures


def overhead(
    server: BenchmarkServer,
    names: Sequence[str] = tuple(STRATEGIES),
    *,
    sizes: Sequence[int] = SIZES,
    work_s: float = WORK_S,
) -> Figures:
    """Measures one strategy after the other, each with servers of its own."""
    print(WORKLOAD.format(steps=STEPS, work_s=work_s))
    figures: Figures = {}

    async def run_strategy(name: str) -> None:
        async with AsyncExitStack() as stack:
            strategy = await STRATEGIES[name](stack, server.url)
            for agents in sizes:
                for figure, value in (await measure(strategy, agents, STEPS, work_s)).items():
                    figures[f"overhead, {figure}: {name}, {agents} agents"] = value

    for name in names:
        asyncio.run(run_strategy(name))
        server.flush()
    return dict(sorted(figures.items(), key=lambda row: row[0].partition(":")[0]))
