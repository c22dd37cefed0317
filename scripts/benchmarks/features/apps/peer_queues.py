"""FastStream and BullMQ, doing the work of `listeners.py` and `shop.py`. It runs without coordq."""

# ruff: noqa: ARG001, D103
from __future__ import annotations

import asyncio
import os
from functools import cache
from importlib import import_module
from typing import Any, Final

from benchmarks.features.apps.link import Order, count, serve

type Body = dict[str, Any]

# They are not installed where mypy runs.
bullmq = import_module("bullmq")
faststream = import_module("faststream.redis")

URL: Final = os.environ["PEER_URL"]
broker = faststream.RedisBroker(URL, logger=None)
_workers: list[object] = []


# -- FastStream ----------------------------------------------------------------------------------


def _subscribe(stream: str, handler: object, group: str = "group") -> None:
    source = faststream.StreamSub(stream, group=group, consumer="one", polling_interval=4000)
    broker.subscriber(stream=source)(handler)


def _new_listener() -> object:
    async def listener(batch: str, size: int, text: str) -> None:
        count(batch, size)

    return listener


async def listen() -> None:
    def threaded(batch: str, size: int, text: str) -> None:
        count(batch, size)

    async def relay(batch: str, size: int, text: str) -> None:
        await broker.publish({"batch": batch, "size": size, "text": text}, stream="plain")

    async def answer(text: str, batch: str) -> str:
        return text

    for handler in (threaded, relay, answer):
        _subscribe(handler.__name__, handler)
    _subscribe("plain", _new_listener())
    await broker.start()


async def listen_in_groups() -> None:
    for number in range(50):
        _subscribe("fan", _new_listener(), f"fan{number}")
    _subscribe("plain", _new_listener())
    await broker.start()


async def connect() -> None:
    await broker.connect()


async def publish(stream: str, body: Body, amount: int) -> None:
    for _ in range(amount):
        await broker.publish(body, stream=stream)


async def publish_many(stream: str, body: Body, amount: int) -> None:
    async with (await broker.connect()).pipeline(transaction=False) as pipeline:
        for _ in range(amount):
            await broker.publish(body, stream=stream, pipeline=pipeline)
        await pipeline.execute()


async def request(body: Body, amount: int) -> None:
    for _ in range(amount):
        await broker.request(body, stream="answer", timeout=60)


# -- BullMQ --------------------------------------------------------------------------------------


async def work() -> None:
    async def process(job: Any, token: str) -> int:
        if job.name == "pydantic":
            Order.model_validate(job.data["order"])
        elif job.name == "parent":
            assert await job.getChildrenValues()
        count(job.data.get("batch", ""), job.data.get("size", 0))
        return 1

    _workers.append(bullmq.Worker("shop", process, {"connection": URL, "concurrency": 16}))


@cache
def _queue() -> Any:
    return bullmq.Queue("shop", {"connection": URL})


@cache
def _flows() -> Any:
    return bullmq.FlowProducer({"connection": URL})


async def add_bulk(body: Body, kind: str) -> None:
    def options(number: int) -> Body:
        if kind == "delay":
            return {"delay": 200 + number % 300}
        return {"deduplication": {"id": f"{body['batch']}-{number}"}} if kind == "unique" else {}

    jobs = [{"name": "ship", "data": body, "opts": options(n)} for n in range(body["size"])]
    await _queue().addBulk(jobs)


async def add_orders(body: Body, kind: str, order: Body) -> None:
    model = Order.model_validate(order)
    for _ in range(body["size"]):
        value = model.model_dump(mode="json") if kind == "pydantic" else order
        await _queue().add(kind, body | {"order": value})


def _node(children: list[Body]) -> Body:
    name = "parent" if children else "leaf"
    return {"name": name, "queueName": "shop", "data": {}, "children": children}


async def add_fan(body: Body, size: int) -> None:
    await _flows().add(_node([_node([]) for _ in range(size)]) | {"data": body})


async def add_chain(body: Body, size: int) -> None:
    node = _node([])
    for _ in range(size - 1):
        node = _node([node])
    await _flows().add(node | {"data": body})


async def fork() -> None:
    """The least that a process of its own can cost a task."""
    if (pid := os.fork()) == 0:
        os._exit(0)
    await asyncio.to_thread(os.waitpid, pid, 0)


if __name__ == "__main__":
    serve(globals())
