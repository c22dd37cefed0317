"""All the ways in which a task gets into a queue. A new one needs a line in `ENTRANCES`.

An entrance prepares some calls, and returns a function that sends them in their order. That
function returns the ids of the accepted tasks. So a test can prepare while the queue is open, and
then let several callers send at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import coordq
from coordq import Flow
from coordq.base.ids import shard_of
from coordq.errors import InvalidInput, Refused, TaskFailed
from coordq.work.tasks.calls.maintenance import promote_due
from tests.waiting import wait_until
from tests.work.admission.shop import Call, Shop

Send = Callable[[], list[str]]
Prepare = Callable[[Shop, Sequence[Call]], Send]
PrepareOne = Callable[[Shop, Call], Callable[[], str]]
REFUSALS = (InvalidInput, Refused, TaskFailed)
"""TaskFailed is how a parent reports that its spawn was refused."""


def one_by_one(prepare_one: PrepareOne) -> Prepare:
    """Makes an entrance from a function that prepares a single call."""

    def prepare(shop: Shop, calls: Sequence[Call]) -> Send:
        senders = [prepare_one(shop, call) for call in calls]

        def send() -> list[str]:
            accepted = []
            for sender in senders:
                with suppress(*REFUSALS):
                    accepted.append(sender())
            return accepted

        return send

    return prepare


# -- new tasks -----------------------------------------------------------------------------------


def options_of(shop: Shop, call: Call) -> dict[str, Any]:
    """Returns the options of an enqueue that does not wait for room."""
    parents = {"depends_on": shop.parents_of(call)} if call.has_parent else {}
    return {**call.options, **parents, "on_full": "reject"}


def enqueue(shop: Shop, call: Call, **defaults: Any) -> Callable[[], str]:
    """With the sync client."""
    options = defaults | options_of(shop, call)
    return lambda: shop.client.tasks.enqueue(call.name, call.args, **options).id


def enqueue_async(shop: Shop, call: Call) -> Callable[[], str]:
    """With the async client, which batches its calls."""
    options = options_of(shop, call)

    async def send() -> str:
        address = shop.client.engine.address
        async with coordq.connect_async(address.url, namespace=shop.client.namespace) as client:
            return (await client.tasks.enqueue(call.name, call.args, **options)).id

    return lambda: asyncio.run(send())


def enqueue_dependent(shop: Shop, call: Call) -> Callable[[], str]:
    """After other tasks, which by default have succeeded already."""
    options = {"depends_on": shop.parents_of(call), **options_of(shop, call)}
    return lambda: shop.client.tasks.enqueue(call.name, call.args, **options).id


def enqueue_many(*, padding: int = 0, mixes_options: bool = False) -> Prepare:
    """In one bulk, with `padding` other items between two calls."""

    def prepare(shop: Shop, calls: Sequence[Call]) -> Send:
        common = options_of(shop, replace(calls[0], options={}))
        items: list[Any] = []
        for number, call in enumerate(calls):
            if number:
                # Redis needs longer to read the first request, so later ones could overtake it.
                args = {"text": "x" * 1000 if number == 1 else ""}
                items += [("never-runs", args, {"queue": "padding"})] * padding
            # Items that differ in `force` cannot share a request to Redis.
            force = {"force": mixes_options and number % 2 == 1}
            items.append((call.name, call.args, call.options | force))

        def send() -> list[str]:
            with suppress(*REFUSALS):
                handles = shop.client.tasks.enqueue_many(items, **common)
                return [handle.id for handle in handles[:: padding + 1]]
            return []

        return send

    return prepare


def spawn(*, waits: bool = False, in_flow: bool = False) -> Prepare:
    """As the child of a running task, from which it inherits its tenant."""

    def prepare_one(shop: Shop, call: Call) -> Callable[[], str]:
        options = dict(call.options) if in_flow else {**call.options, "on_full": "reject"}
        tenant = options.pop("tenant", None)
        if waits or call.has_parent:
            options["after"] = shop.parents_of(call)
        shop.spawns[call.label] = call, options

        def send() -> str:
            if not in_flow:
                return str(shop.client.tasks.run("spawner", call.args, tenant=tenant))
            flow = Flow("parent")
            flow.task("spawner", call.args, tenant=tenant)
            parent = shop.client.flows.run(flow).describe().node("spawner")
            return str(shop.client.tasks.result(parent.id))

        return send

    return one_by_one(prepare_one)


def from_handler(prepare_one: PrepareOne) -> Prepare:
    """With a client inside a running task, from which it inherits its tenant."""

    def prepare_inside(shop: Shop, call: Call) -> Callable[[], str]:
        options = dict(call.options)
        tenant = options.pop("tenant", None)
        shop.callbacks[call.label] = prepare_one(shop, replace(call, options=options))
        return lambda: str(shop.client.tasks.run("caller", call.args, tenant=tenant))

    return one_by_one(prepare_inside)


def flow_of(call: Call, *, through_empty_map: bool = False) -> Flow:
    """Returns a flow whose node `call` is that task. The flow has the tenant."""
    options = dict(call.options)
    tenant = options.pop("tenant", None)
    flow = Flow("shop", tenant=tenant) if tenant else Flow("shop")
    if call.has_parent:
        options["after"] = flow.task("other", delay="1h")
        if through_empty_map:
            options["after"] = flow.map("job", [], into="label", after=options["after"])
    flow.task(call.name, call.args, key="call", **options)
    return flow


def run_flow(shop: Shop, call: Call, *, through_empty_map: bool = False) -> Callable[[], str]:
    """As a node of a new flow."""
    flow = flow_of(call, through_empty_map=through_empty_map)
    return lambda: shop.client.flows.run(flow, on_full="reject").describe().node("call").id


def run_included_flow(shop: Shop, call: Call) -> Callable[[], str]:
    """As a node that a flow with the tenant has copied from one without."""
    options = dict(call.options)
    outer = Flow("outer", tenant=options.pop("tenant", None))
    outer.include(flow_of(replace(call, options=options)))
    return lambda: shop.client.flows.run(outer, on_full="reject").describe().node("shop.call").id


def add_to_flow(shop: Shop, call: Call) -> Callable[[], str]:
    """As a node that is added to a running flow."""
    running = Flow("running")
    running.approval("never")
    flow_id = shop.client.flows.run(running).id
    addition = flow_of(call)
    return lambda: shop.client.flows.add_tasks(flow_id, addition)["call"]


def run_schedule(shop: Shop, call: Call) -> Callable[[], str]:
    """As a run of a schedule."""
    name = shop.new_name()
    options = options_of(shop, call)
    shop.client.schedules.add(name, call.name, call.args, every="1d", **options)
    return lambda: shop.client.schedules.trigger(name).id


def start_plan_item() -> Prepare:
    """As the task of an item of a plan."""

    def prepare_one(shop: Shop, call: Call) -> Callable[[], str]:
        name = shop.new_name()
        options = options_of(shop, call)

        def send() -> str:
            with shop.client.plans.open(name, me="planner") as plan:
                plan.add("item", task=call.name, args=call.args)
                return plan.start("item", **options).id

        return send

    return one_by_one(prepare_one)


# -- tasks that run again ------------------------------------------------------------------------


def dead_letter(shop: Shop, call: Call) -> str:
    """Returns the id of a task that has failed, and would succeed now."""
    shop.broken.add(call.label)
    if call.has_parent:
        call = replace(call, options={**call.options, "total_timeout": 0.001})
    task_id = enqueue(shop, call)()
    if call.has_parent:  # an idle worker would see the timeout only after some seconds
        wait_until(lambda: _has_timed_out(shop, task_id))
    assert shop.wait_for_end(task_id) == "failed"
    shop.broken.remove(call.label)
    return task_id


def _has_timed_out(shop: Shop, task_id: str) -> bool:
    shop.client.engine.run(promote_due(shard_of(task_id)))
    return shop.client.tasks.get(task_id).state.ended


def retry(**how: Any) -> Prepare:
    """As a dead letter that an operator retries."""

    def prepare_one(shop: Shop, call: Call) -> Callable[[], str]:
        task_id = dead_letter(shop, call)
        return lambda: shop.client.tasks.retry(task_id, **how).id

    return one_by_one(prepare_one)


def retry_cancelled(shop: Shop, call: Call) -> Callable[[], str]:
    """As a task that was cancelled before it started."""
    task_id = enqueue(shop, replace(call, options={**call.options, "delay": "1h"}))()
    shop.client.tasks.cancel(task_id)
    return lambda: shop.client.tasks.retry(task_id).id


def requeue(shop: Shop, calls: Sequence[Call]) -> Send:
    """As dead letters that an operator selects with a filter."""
    ids = []
    for call in calls:
        ids.append(dead_letter(shop, call))
        failed_ms = shop.client.tasks.get(ids[-1]).since_ms
        wait_until(lambda: _now_ms(shop) > failed_ms)  # noqa: B023 - it is called at once
    first, last = (shop.client.tasks.get(task_id).since_ms for task_id in (ids[0], ids[-1]))

    def send() -> list[str]:
        kept: dict[str, str] = {}
        period = {"since": (first - 0.1) / 1000, "until": (last + 1.1) / 1000}
        shop.client.dead_letters.requeue(on_kept=kept.__setitem__, **period)  # type: ignore[arg-type]
        return [task_id for task_id in ids if task_id not in kept]

    return send


def _now_ms(shop: Shop) -> int:
    seconds, microseconds = shop.client.engine.execute(0, "TIME")
    return int(seconds) * 1000 + int(microseconds) // 1000 - 1


def retry_flow(shop: Shop, call: Call) -> Callable[[], str]:
    """As a node of a flow that has failed or was cancelled."""
    shop.broken.add(call.label)
    handle = shop.client.flows.run(flow_of(call))
    if call.has_parent:
        handle.cancel()
    wait_until(lambda: handle.summary().ended)
    shop.broken.remove(call.label)

    def send() -> str:
        handle.retry()
        return handle.describe().node("call").id

    return send


@dataclass(frozen=True)
class Entrance:
    """One way into a queue, and what it cannot do."""

    name: str
    prepare: Prepare
    refuses: str = ""
    """The features that it refuses with an error."""
    refuses_on_shards: str = ""
    """Those that it refuses only if there are several shards."""
    lacks: str = ""
    """The features that cannot be asked of it."""


ENTRANCES = [
    Entrance("enqueue", one_by_one(enqueue)),
    Entrance("async enqueue", one_by_one(enqueue_async)),
    Entrance("large bulk", enqueue_many(padding=200)),
    Entrance("mixed bulk", enqueue_many(mixes_options=True)),
    Entrance("depends_on", one_by_one(enqueue_dependent), refuses="order unique"),
    Entrance("empty depends_on", one_by_one(partial(enqueue, depends_on=[]))),
    Entrance("spawn", spawn()),
    Entrance("spawn after", spawn(waits=True), refuses="order unique"),
    # The nodes of a running flow are never refused for want of room.
    Entrance("spawn in a flow", spawn(in_flow=True), refuses="order unique", lacks="room"),
    Entrance("addition to a flow", one_by_one(add_to_flow), refuses="order unique", lacks="room"),
    Entrance("flow", one_by_one(run_flow), refuses="order unique"),
    Entrance(
        "flow with an empty map",
        one_by_one(partial(run_flow, through_empty_map=True)),
        refuses="order unique",
    ),
    Entrance("included flow", one_by_one(run_included_flow), refuses="order unique"),
    Entrance("enqueue in a handler", from_handler(enqueue)),
    Entrance("flow in a handler", from_handler(run_flow), refuses="order unique"),
    Entrance("schedule", one_by_one(run_schedule), "unique", "order", lacks="parents"),
    Entrance("task of a plan", start_plan_item(), "unique", "order", lacks="parents"),
    Entrance("retry", retry(), refuses="parents"),
    Entrance("retry after a cancel", one_by_one(retry_cancelled), refuses="parents"),
    Entrance("requeue", requeue, refuses="parents"),
    Entrance("rewind", retry(from_step="prepare"), lacks="parents"),
    Entrance("retry of a flow", one_by_one(retry_flow), refuses="order unique"),
]
