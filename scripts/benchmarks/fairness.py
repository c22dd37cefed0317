"""Measures whether tenants get equal shares, and what that costs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from benchmarks.direct_calls import claim_tasks, run_all, script_us
from benchmarks.redis_server import BenchmarkServer
from benchmarks.tasks import BULK, PAYLOAD, Figures
from coordq import Client, connect
from coordq.base.ids import new_id
from coordq.work.tasks.calls.enqueue import TaskRequest, enqueue_many
from coordq.work.tasks.options import DEFAULTS, make_template
from coordq.work.tasks.payload import dump_args

LARGE = 100_000
SMALL = 99
EACH = 10
ROUNDS = (SMALL + 1) * EACH
AT_ONCE = 20
TASKS = 10_000
TENANTS = (100, 10_000)


def enqueue(client: Client, tenants: Iterable[str | None], per_tenant: int) -> None:
    """Enqueues so many tasks for each tenant, 500 in a call; None: without a tenant."""
    orders = []
    for tenant in tenants:
        template = make_template("noop", DEFAULTS.merge(tenant=tenant))
        for number in range(per_tenant):
            args = dump_args("noop", {"i": number, "payload": PAYLOAD})
            orders.append(TaskRequest(new_id(), template, args))
    for first in range(0, len(orders), BULK):
        client.engine.run(enqueue_many(orders[first : first + BULK], on_full="wait"))


def _shares(server: BenchmarkServer) -> Figures:
    """One tenant has very many tasks and 99 have ten: counts the claims of each in ten rounds."""
    small = [f"small-{number}" for number in range(SMALL)]
    claimed: list[str] = []
    with connect(server.url) as client:
        enqueue(client, ["large"], LARGE)
        enqueue(client, small, EACH)
        while len(claimed) < 2 * ROUNDS:
            claimed += [task.spec.tenant for task in claim_tasks(client, AT_ONCE)]
    server.flush()
    claims = Counter(claimed[:ROUNDS])
    last = max(position for position, tenant in enumerate(claimed, 1) if tenant != "large")
    return {
        "fair: worst share of 99 small tenants, % off": max(
            abs(claims[tenant] - EACH) / EACH * 100 for tenant in small
        ),
        f"fair: grants until all small ones are done, ideally {ROUNDS:,}": last,
    }


def _task_us(server: BenchmarkServer, tenants: list[str | None]) -> float:
    """Returns the us in scripts for a task of these tenants: enqueued, claimed, finished."""
    with connect(server.url) as client:

        def work() -> None:
            enqueue(client, tenants, TASKS // len(tenants))
            assert len(run_all(client, AT_ONCE)) == TASKS, "some were lost"

        spent = script_us(server, work) / TASKS
    server.flush()
    return spent


def fairness(server: BenchmarkServer) -> Figures:
    """Measures shares, and the cost of a task without tenants, with 100 and with 10,000."""
    figures = _shares(server)
    plain = _task_us(server, [None])
    few, many = (_task_us(server, [f"t{n}" for n in range(amount)]) for amount in TENANTS)
    return figures | {
        "fair: scripts per task without a tenant, us": plain,
        f"fair: scripts per task, {TENANTS[0]:,} tenants, us": few,
        f"fair: scripts per task, {TENANTS[1]:,} tenants, us": many,
        "fair: scripts per task, 10,000 : 100 tenants": many / few,
    }
