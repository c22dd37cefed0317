"""Rows of tasks, steps, children, flows and jobs."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache, partial
from typing import Any, Final

from benchmarks.features.apps import shop
from benchmarks.features.apps.link import Order, OrderLine
from benchmarks.features.service import Service
from benchmarks.features.testbed import Testbed, unique
from benchmarks.features.timing import Case, Side
from coordq import Flow

type OptionsOf = Callable[[int], Any]
"""Returns the options of a task, given its number in the backlog."""

BACKLOGS: Final[dict[str, tuple[float, int, OptionsOf]]] = {
    "tenant/3-tenants": (4, 300, lambda number: {"tenant": f"t{number % 3}"}),
    "tenant/1000-tenants": (4, 3000, lambda number: {"tenant": f"t{number % 1000}"}),
    "limit.concurrency/300": (4, 300, lambda _: {"limits": ["api"]}),
    "limit.concurrency/3000": (4, 3000, lambda _: {"limits": ["api"]}),
    "limit.rate/300": (4, 300, lambda _: {"limits": ["quota"]}),
    "limit.keyed/3-keys": (4, 300, lambda number: {"limits": [f"user:{number % 3}"]}),
    "limit.keyed/1000-keys": (4, 3000, lambda number: {"limits": [f"user:{number % 1000}"]}),
    "ordered/3-keys": (4.5, 300, lambda number: {"limits": [f"account:{number % 3}"]}),
    "ordered/1000-keys": (4.5, 3000, lambda number: {"limits": [f"account:{number % 1000}"]}),
}
"""The target, the size and the options of the backlogs that are compared with plain tasks."""
PEER_BACKLOGS: Final[dict[str, tuple[float, OptionsOf]]] = {
    "plain": (0.5, lambda _: {}),
    "unique": (1, lambda _: {"unique": unique()}),
    "delay": (2.2, lambda number: {"delay": 0.2 + number % 300 / 1000}),
}
"""The target and the options of the backlogs that are compared with BullMQ."""
CHAIN_MAX: Final = 100
"""BullMQ adds a flow by recursion, so it gets a long chain in parts."""


def options(bed: Testbed) -> Iterator[Case]:
    """Tasks with each option, from the enqueue to the end."""
    client, text = bed.client, bed.text(200)
    worker, bull, producer = bed.worker("shop", until="ship"), bed.peer("work"), bed.peer("connect")
    client.limits.set("api", concurrency=8)
    client.limits.set("quota", rate="1000000/min")
    client.limits.set("user", concurrency=2)
    client.limits.set("account", ordered=True)

    def backlog(size: int, options_of: OptionsOf) -> Side:
        def enqueue(batch: dict[str, Any]) -> None:
            args = batch | {"text": text}
            client.tasks.enqueue_many(("ship", args, options_of(number)) for number in range(size))

        return bed.ours(partial(bed.batch, size, enqueue), worker)

    def on_bull(size: int, function: str, *args: object, **body: str) -> Side:
        def add(batch: dict[str, Any]) -> None:
            producer.ask(function, batch | body, *args)

        return bed.theirs("BullMQ", partial(bed.batch, size, add), producer, bull)

    def lone(task: str = "ship", on: Service = worker, **options: Any) -> Side:
        return bed.ours(lambda: client.tasks.enqueue(task, {"text": text}, **options).result(), on)

    for kind, (target, options_of) in PEER_BACKLOGS.items():
        for nominal in (300, 3000):
            size = bed.size(nominal)
            sides = backlog(size, options_of), on_bull(size, "add_bulk", kind, text=text)
            yield Case(f"task.{kind}/{nominal}", target, *sides, units=size, is_long=size > 1000)
    for name, (target, nominal, options_of) in BACKLOGS.items():
        size = bed.size(nominal)
        plain = replace(backlog(size, lambda _: {}), title="a plain task")
        ours = backlog(size, options_of)
        yield Case(f"task.{name}", target, ours, plain, units=size, is_long=size > 1000)

    plain = replace(lone(), title="a lone plain task")
    yield Case("task.plain/lone", 1.2, lone(), on_bull(1, "add_bulk", "plain", text=text), calls=40)
    yield Case("task.tenant/lone", 3.3, lone(tenant="t1"), plain, calls=40)
    yield Case("task.limit/lone", 3.3, lone(limits=["api"]), plain, calls=40)
    yield Case("task.ordered/lone", 3.3, lone(limits=["account:1"]), plain, calls=40)
    yield from _arguments(bed, worker, on_bull)

    def run_and_fork() -> None:
        plain.call()
        producer.ask("fork")

    floor = Side("a lone plain task, and a fork", run_and_fork, bed.server, [worker, producer])
    yield Case("task.process/default", 30, lone("isolated"), floor, calls=4)
    preloaded = bed.worker("shop", "--preload", "--queues=preloaded", until="ship")
    forked = lone("isolated", preloaded, queue="preloaded")
    yield Case("task.process/preload", 7, forked, floor, calls=8)
    yield from _enqueues(bed, text)


def _arguments(bed: Testbed, worker: Service, on_bull: Callable[..., Side]) -> Iterator[Case]:
    def enqueue(task: Any, value: object, batch: dict[str, Any]) -> None:
        for _ in range(batch["size"]):
            task.enqueue(bed.client, value, **batch)

    for label, lines, size, targets in (("1kB", 10, 150, (2, 2)), ("100kB", 1000, 25, (3.2, 2.7))):
        model = Order(
            lines=[
                OrderLine(product=bed.words(1), amount=number, price=number / 4, note=bed.words(6))
                for number in range(bed.size(lines))
            ]
        )
        fields = model.model_dump()
        kinds = (("pydantic", shop.take_model, model), ("dict", shop.take_dict, fields))
        for target, (kind, task, value) in zip(targets, kinds, strict=True):
            ours = bed.ours(partial(bed.batch, size, partial(enqueue, task, value)), worker)
            peer = on_bull(size, "add_orders", kind, fields)
            yield Case(f"task.{kind}/{label}", target, ours, peer, units=size)


def _enqueues(bed: Testbed, text: str) -> Iterator[Case]:
    args, size = {"text": text}, bed.size(500)

    def enqueue_async() -> None:
        bed.run(partial(bed.async_client.tasks.enqueue, "ship", args, queue="unserved"), size)

    def enqueue() -> None:
        for _ in range(size):
            bed.client.tasks.enqueue("ship", args, queue="unserved")

    floor = _xadds(bed, args, size)
    yield Case("task.enqueue.sync/200B", 6, bed.ours(enqueue), floor, units=size)
    yield Case("task.enqueue.async/200B", 8, bed.ours(enqueue_async), floor, units=size)


def _xadds(bed: Testbed, value: object, amount: int) -> Side:
    def add() -> None:
        for _ in range(amount):
            bed.raw.xadd("values", {"value": json.dumps(value)})

    return bed.theirs("XADD", add)


def graphs(bed: Testbed) -> Iterator[Case]:
    """Steps, children and flows. An operation is one step or task."""
    client = bed.client
    worker, bull, producer = bed.worker("shop", until="ship"), bed.peer("work"), bed.peer("connect")

    def run_task(task: str, size: int) -> None:
        client.tasks.enqueue(task, {"size": size}).result()

    def run_fan(size: int) -> None:
        flow = Flow(unique())
        leaves = flow.map("increment", over=list(range(size)), into="value")
        flow.returns(leaves.reduce("length", into="values"))
        assert client.flows.run(flow).result() == size

    def run_chain(size: int) -> None:
        flow = Flow(unique())
        node = flow.task("increment")
        for _ in range(size - 1):
            node = flow.task("increment", {"value": node})
        flow.returns(node)
        assert client.flows.run(flow).result() == size

    def bull_fan(size: int) -> Side:
        run = partial(bed.batch, 1, lambda batch: producer.ask("add_fan", batch, size))
        return bed.theirs("BullMQ's flow", run, producer, bull)

    def bull_chain(size: int) -> Side:
        def run() -> None:
            for first in range(0, size, CHAIN_MAX):
                bed.batch(1, partial(add, min(CHAIN_MAX, size - first)))

        def add(length: int, batch: dict[str, Any]) -> None:
            producer.ask("add_chain", batch, length)

        return bed.theirs("BullMQ's flow", run, producer, bull)

    xadds = partial(_xadds, bed, "x" * 1000)
    for name, run, peer, targets in (
        ("step.async", partial(run_task, "steps_async"), xadds, {10: 25, 1000: 16}),
        ("step.def", partial(run_task, "steps_def"), xadds, {10: 40, 1000: 24}),
        ("children.loop", partial(run_task, "spawn_in_loop"), bull_fan, {10: 8, 5000: 8}),
        ("children.gather", partial(run_task, "spawn_gathered"), bull_fan, {10: 2.8, 5000: 2.8}),
        ("children.in_turn", partial(run_task, "spawn_in_turn"), bull_chain, {10: 2.6, 500: 2.6}),
        ("flow.fan", run_fan, bull_fan, {10: 1.9, 9000: 1.2}),
        ("flow.chain", run_chain, bull_chain, {10: 1.9, 1000: 1.2}),
    ):
        for nominal, target in targets.items():
            size, is_long = bed.size(nominal), nominal > 10
            sides = bed.ours(partial(run, size), worker), peer(size)
            calls = 1 if is_long else 10
            yield Case(
                f"{name}/{nominal}", target, *sides, calls=calls, units=size, is_long=is_long
            )


def jobs(bed: Testbed) -> Iterator[Case]:
    """Reading a job, and stopping and erasing it. For the last two, an operation is a member."""
    worker = bed.worker("shop", until="ship")
    yield from _job(bed, worker, 10, status=4, why=35, cost=2, cancel=15, erase=140)
    yield from _job(bed, worker, 2000, status=4, why=11, cost=0.5, cancel=15, erase=90)


def _job(bed: Testbed, worker: Service, nominal: int, **targets: float) -> Iterator[Case]:
    size, label = bed.size(nominal), f"{nominal}-members"
    record = {field: bed.words(2) for field in ("name", "queue", "state", "args", "job", "cost")}

    @cache
    def job() -> Any:
        handle = bed.client.tasks.enqueue("start_job", {"size": size})
        handle.result()
        return bed.client.jobs.get(handle.id)

    def renew() -> None:
        job.cache_clear()
        job()

    def for_members(amount: int, command: str, **options: object) -> None:
        with bed.raw.pipeline(transaction=False) as pipeline:
            for number in range(amount):
                getattr(pipeline, command)(f"member{number}", **options)
            pipeline.execute()

    store = partial(for_members, size, "hset", mapping=record)
    page = partial(for_members, min(size, 100), "hgetall")
    floor = bed.theirs("HGETALL of up to 100 members", page, prepare=cache(store))
    for name, read in (
        ("status", lambda: job().status()),
        ("why", lambda: job().why()),
        ("cost", lambda: job().cost(by=["agent", "model"])),
    ):
        ours = bed.ours(read, worker, prepare=job)
        yield Case(f"job.{name}/{label}", targets[name], ours, floor, calls=10)

    update = partial(for_members, size, "hset", mapping={"state": "cancelled"})
    delete = partial(for_members, size, "delete")
    for name, change, floor_title, floor_call in (
        ("cancel", lambda: job().cancel(), "a pipeline of HSET", update),
        ("erase", lambda: job().erase(), "a pipeline of DEL", delete),
    ):
        ours = bed.ours(change, worker, prepare=renew)
        floor = bed.theirs(floor_title, floor_call, prepare=store)
        yield Case(
            f"job.{name}/{label}", targets[name], ours, floor, units=size, is_long=size > 100
        )
