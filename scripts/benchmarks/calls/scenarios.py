"""What the scenarios share: their registry, the state of a run, and the large namespace."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import coordq
from coordq.base.clock import redis_now_ms
from coordq.engine import keys
from coordq.engine.call import Call, chunks
from coordq.fleet.agents.calls import set_hosted_agents
from coordq.fleet.agents.model import AgentProfile
from coordq.fleet.bus.calls.consumer_group import new_group
from coordq.testing import InProcessWorker, run_burst
from coordq.work.tasks.calls.claim import Claim, ClaimRequest, claim, join_routes
from coordq.work.tasks.calls.heartbeat import HeartbeatRequest, heartbeat
from coordq.work.tasks.history.calls import trim_history
from coordq.work.worker.settings import CONCURRENCY_MAX

HOUR_S: Final = 3600
VALUE_BYTES: Final = 1_000_000


class Sizes(NamedTuple):
    """How much the namespace holds, and how much a scenario adds."""

    tasks: int = 1_000_000
    """Ready and delayed ones."""
    queues: int = 10_000
    """Also names, tenants, limit keys and dead letters."""
    groups: int = 1_000
    workers: int = 1_000
    """Also agents, schedules, open flows, sessions, breakers and entries of the memory."""
    nodes: int = 10_000
    batch: int = 1_000
    """Items that a scenario passes at once: more than fit into one call."""
    readers: int = 1_000
    """How many of the groups, at most, read the same topics."""

    def scaled(self, scale: float) -> Sizes:
        """A share of the data. Batches stay as they are, and flows have at least as many nodes."""
        tasks, queues, groups, workers, nodes = (round(size * scale) for size in self[:5])
        return Sizes(tasks, queues, groups, workers, max(nodes, self.batch), *self[5:])


agent = coordq.Agent("bench")


@agent.task
async def echo(value: Any = None, inputs: Any = None) -> Any:  # noqa: ARG001 - only carried
    """Returns its value."""
    return value


@agent.task(max_attempts=1, no_retry_on=ValueError)
async def fail(value: Any = None) -> None:
    """Becomes a dead letter."""
    raise ValueError(str(value)[:2000])


@dataclass
class ScenarioRun:
    """One run of a scenario."""

    client: coordq.AsyncClient
    sizes: Sizes
    large: bool = False
    """Whether values have 1 MB. A batch then has few items."""
    name: str = field(default_factory=coordq.new_id)
    """For the queue, topic or whatever else the run creates."""

    @property
    def batch(self) -> range:
        return range(16 if self.large else self.sizes.batch)

    def value(self, most: int = VALUE_BYTES) -> str:
        """Returns a new value, of `most` bytes if values are large.

        Each one differs, since Lua copies equal strings only once.
        """
        return coordq.new_id().ljust(most if self.large else 100, "x")

    def items(self, task: str = "echo") -> list[Any]:
        return [(task, {"value": self.value()}) for _ in self.batch]

    async def call[T](self, call: Call[T]) -> T:
        return await self.client.engine.run(call)

    async def work(self, *agents: coordq.Agent, queue: str = "") -> None:
        """Runs a worker with the highest concurrency until the queue of this run is empty."""
        options: Any = {"queues": [queue or self.name], "concurrency": CONCURRENCY_MAX}
        await asyncio.to_thread(run_burst, self.client, agent, *agents, timeout=600, **options)

    async def claim(self, worker: str, lease_ms: int = HOUR_S * 1000) -> list[Claim]:
        """Claims a batch for a worker that will not finish it."""
        await self.client.tasks.enqueue_many(self.items(), queue=self.name)
        claims: list[Claim] = []
        while len(claims) < len(self.batch):
            amount = min(100, len(self.batch) - len(claims))
            served = join_routes(["echo"])
            request = ClaimRequest(worker, coordq.new_id(), amount, self.name, served, lease_ms)
            claims += (await self.call(claim(0, request))).claims
        return claims


Scenario = Callable[[ScenarioRun], Awaitable[None]]
SCENARIOS: Final[dict[str, Scenario]] = {}
WITH_VALUES: Final[set[str]] = set()


def scenario(function: Scenario) -> Scenario:
    """Registers a scenario. It must leave the data of `fill` as it was, so that it can repeat."""
    SCENARIOS[function.__name__] = function
    return function


def with_values(function: Scenario) -> Scenario:
    """Registers a scenario that is also run with large values."""
    WITH_VALUES.add(function.__name__)
    return scenario(function)


async def run_concurrently[T](operations: Iterable[Awaitable[T]]) -> list[T]:
    """Runs operations at once, so that the client sends them in its largest batches."""
    return [
        result for some in chunks(list(operations), 2000) for result in await asyncio.gather(*some)
    ]


async def fill(client: coordq.AsyncClient, sizes: Sizes) -> None:
    """Adds the data that has nothing to do with the scenarios' own."""
    tasks = client.tasks
    many = range(sizes.queues)
    await tasks.enqueue_many([("fail", {}) for _ in many], queue="failed")
    await client.limits.set("keyed", concurrency=1)
    await client.limits.pause("keyed")
    await run_concurrently(
        tasks.enqueue("echo", queue="limited", limits=[f"keyed:{index}"]) for index in many
    )
    for queue in ("failed", "limited"):
        await ScenarioRun(client, sizes).work(queue=queue)
    for some in chunks(range(sizes.tasks // 2), 10_000):
        await tasks.enqueue_many([("other", {"at": index}) for index in some], queue="backlog")
        await tasks.enqueue_many([("other", {"at": index}) for index in some], delay=24 * HOUR_S)
    await run_concurrently(
        tasks.enqueue("other", queue=f"queue-{index}", tenant=f"t{index}") for index in many
    )
    await run_concurrently(
        tasks.enqueue("other", queue="tenants", tenant=f"t{index}") for index in many
    )
    await tasks.enqueue_many(
        [(f"name-{index}", {}) for index in many], queue="names", priority="low"
    )
    for index in range(sizes.groups):
        shared = "orders.*" if index < sizes.readers else "refunds.*"
        await client.bus.add_group(new_group(f"group-{index}", shared, f"topic-{index}.*"))
        await client.bus.publish(f"topic-{index}.created", index)
    await _add_fleet(client, sizes.workers)
    await add_history(client, sizes)


async def add_history(client: coordq.AsyncClient, sizes: Sizes) -> None:
    """Fills the history with tasks that have ended one by one, whose lines are the longest to read.

    Running so many would take minutes, so their lines are made up.
    """
    key = f"{keys.root(client.namespace, 0)}task-history"
    for some in chunks(range(min(100_000, 3 * sizes.tasks)), 140):
        now_ms = redis_now_ms()
        summary = f"s {now_ms} {now_ms} 0 1 0 host.4711-07af/0.1:a v1 default remembered\t[]"
        lines = "".join(f"{summary}\t{coordq.new_id()}\n" for _ in some)
        await client.engine.execute(0, "APPEND", key, lines)
        await client.engine.run(trim_history(0))


async def _add_fleet(client: coordq.AsyncClient, amount: int) -> None:
    async with InProcessWorker(client, agent):
        info = (await client.workers.list())[0].info | {"beat_ms": 1000 * HOUR_S}
    for name in (f"member-{index}" for index in range(amount)):
        text = json.dumps(info | {"worker": name, "lease_ms": 5000 * HOUR_S}).encode()
        await client.engine.run(heartbeat(0, HeartbeatRequest(name, text, 5000 * HOUR_S)))
        await client.engine.run(set_hosted_agents(name, {f"of-{name}": AgentProfile()}))
        await client.agents.register(name, ttl=HOUR_S, role="member")
        await client.schedules.add(name, "other", every=24 * HOUR_S)
        await client.sessions.open(name, agent=name)
        await client.breakers.open(name)
        await client.memory.add(f"What {name} has learned")
        flow = coordq.Flow(name)
        flow.task("other", after=flow.approval("go"))
        await client.flows.run(flow)
