"""Rows of shared plans, in Python and as a run."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache
from itertools import batched
from typing import Any

from benchmarks.features.service import Service
from benchmarks.features.testbed import Testbed, unique
from benchmarks.features.timing import Case, Side
from coordq import Flow, Plan

type Items = dict[str, dict[str, Any]]


def layered_items(bed: Testbed, size: int, **fields: str) -> Items:
    """Returns items in ten layers. Each waits for one or two items of the layer above."""
    width = max(1, size // 10)
    items = {}
    for number in range(size):
        layer, column = divmod(number, width)
        columns = {column, bed.random.randrange(width)} if layer else set()
        after = [f"item{(layer - 1) * width + above}" for above in sorted(columns)]
        items[f"item{number}"] = {"title": bed.words(5), "after": after, **fields}
    return items


def create_plan(bed: Testbed, items: Items) -> str:
    """Stores a new plan, and returns its name."""
    name = unique()
    with bed.client.plans.open(name, me="lead") as plan:
        for some in batched(items.items(), 500, strict=False):
            plan.update(dict(some))
        plan.sync()
    return name


def plans(bed: Testbed) -> Iterator[Case]:
    """Each operation at three sizes."""
    worker = bed.worker("shop", until="ship")
    for nominal in (10, 1000, 5000):
        yield from _operations(bed, nominal)
    for nominal in (10, 1000, 5000):
        yield _run(bed, nominal, worker)


def _operations(bed: Testbed, nominal: int) -> Iterator[Case]:
    client, raw = bed.client, bed.raw
    items = layered_items(bed, bed.size(nominal))
    ids = list(items)
    name = cache(lambda: create_plan(bed, items))

    def store() -> None:
        raw.hset(f"plan{nominal}", mapping={key: json.dumps(item) for key, item in items.items()})

    def load() -> object:
        return [json.loads(item) for item in raw.hgetall(f"plan{nominal}").values()]

    def whole(operation: str, target: float, ours: Side, floor: Side) -> Case:
        calls = 10 if nominal == 10 else 1
        return Case(f"plan.{operation}/{nominal}", target, ours, floor, calls=calls)

    creating = bed.ours(lambda: create_plan(bed, items))
    yield whole("create", 75, creating, bed.theirs("HSET of the items as JSON", store))
    loading = bed.theirs("HGETALL of the items as JSON", load, prepare=cache(store))
    opening = bed.ours(lambda: client.plans.open(name(), me="ann").close(), prepare=name)
    yield whole("open", 50 if nominal == 10 else 7, opening, loading)
    getting = bed.ours(lambda: [item.status for item in client.plans.get(name())], prepare=name)
    yield whole("get", 20, getting, loading)

    @cache
    def plan() -> Plan:
        opened = bed.enter_context(client.plans.open(name(), me="ann"))
        opened.conflicts()  # waits for the index that is built after opening
        return opened

    def edit() -> None:
        plan()[bed.random.choice(ids)].update(description=bed.words(5))
        plan().sync()

    def add() -> None:
        plan().add(unique(), title=bed.words(5), after=ids[-1:])
        plan().sync()

    def add_free_items() -> None:
        plan().update({unique(): {"title": bed.words(5)} for _ in range(10)})
        plan().sync()

    def finish(task: Any) -> None:
        task.finish("done")

    def claim_task() -> None:
        client.tasks.enqueue("manual", queue="manual")
        finish(client.tasks.claim(me="ann", queues=["manual"]))

    write = bed.theirs("HSET of one item", lambda: raw.hset("item", "title", bed.words(5)))
    yield Case(f"plan.edit/{nominal}", 45, bed.ours(edit, prepare=plan), write, calls=20)
    yield Case(f"plan.add/{nominal}", 45, bed.ours(add, prepare=plan), write, calls=5)
    claim = bed.ours(lambda: finish(plan().claim(lease=600)), prepare=add_free_items)
    floor = Side("a task's enqueue, claim and finish", claim_task, bed.server)
    yield Case(f"plan.claim/{nominal}", 14, claim, floor, calls=10)
    if plan.cache_info().currsize:
        plan().close()  # its background work would count for later rows


def _run(bed: Testbed, nominal: int, worker: Service) -> Case:
    items = layered_items(bed, bed.size(nominal), task="increment")
    names: list[str] = []

    def run_as_flow() -> None:
        flow = Flow(unique())
        nodes: dict[str, Any] = {}
        for key, item in items.items():
            nodes[key] = flow.task("increment", after=[nodes[other] for other in item["after"]])
        bed.client.flows.run(flow).result()

    ours = bed.ours(
        lambda: bed.client.plans.run(names.pop()).result(),
        worker,
        prepare=lambda: names.append(create_plan(bed, items)),
    )
    floor = Side("the same graph as a flow", run_as_flow, bed.server, [worker])
    return Case(f"plan.run/{nominal}", 8, ours, floor, units=len(items), is_long=nominal > 10)
