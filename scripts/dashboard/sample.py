"""Starts a worker and a supervisor for the shop, and fills a namespace with its work."""

from __future__ import annotations

import math
import random
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from coordq import Client
from coordq.base.clock import redis_now_ms
from coordq.engine import keys

SHOP: Final = Path(__file__).with_name("shop.py")
QUEUES: Final = "default,mail,payments"
TENANTS: Final = ("acme", "globex", "initech")
GATEWAY_ERRORS: Final = 300
WAIT_S: Final = 120


@contextmanager
def running(client: Client, *words: str) -> Iterator[subprocess.Popen[str]]:
    """A command of coordq for the client's namespace, which ends with the block."""
    target = ["--url", client.engine.address.url, "--namespace", client.namespace]
    command = [sys.executable, "-m", "coordq", *words, *target]
    log = None if words[0] == "dashboard" else subprocess.DEVNULL  # tasks fail on purpose
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, text=True) as process:
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def shop_fleet(client: Client) -> Iterator[None]:
    """A supervisor and a worker for the shop."""
    worker = ("worker", str(SHOP), "--queues", QUEUES, "--drain-timeout", "0")
    with ExitStack() as stack:
        stack.enter_context(running(client, "supervisor"))
        stack.enter_context(running(client, *worker, "--name", "shop-1", "--zone", "eu-west"))
        yield


def add_tasks(client: Client) -> dict[str, str]:
    """Adds tasks in all states, and waits until they are there. Returns some ids by task name."""
    tasks, draw = client.tasks, random.Random(7)
    client.limits.set("openai", rate="600/min", concurrency=8)
    client.queues.set("mail", max_backlog=10_000)
    charges = [(41_000 + at, draw.uniform(5, 200)) for at in range(GATEWAY_ERRORS)]
    charges += [(42_000 + at, -12.5 * at) for at in range(1, 13)]
    items = [("charge_card", {"order": at, "amount": round(cost, 2)}) for at, cost in charges]
    tasks.enqueue_many(items, queue="payments")
    tasks.enqueue_many([("sync_contact", {"contact": {"name": "Ada"}})] * 3)
    for at, tenant in enumerate(TENANTS):
        receipts = [("send_receipt", {"order": 100 * at + one}) for one in range(12 - 3 * at)]
        tasks.enqueue_many(receipts, queue="mail", tenant=tenant)
    handles = {
        "resize_image": tasks.enqueue("resize_image", {"path": "a/7.jpg"}, queue="images"),
        "export_orders": tasks.enqueue("export_orders", {"month": "November"}),
        "refund": tasks.enqueue("refund", {"order": 40_312, "amount": 89.9}, tenant="globex"),
        "send_receipt": tasks.enqueue("send_receipt", {"order": 7}, queue="mail", delay=7200),
        "write_report": tasks.enqueue(
            "write_report", {"topic": "Refurbished phones in Europe"}, tenant="acme", budget=50_000
        ),
    }
    asking = {handles["refund"].id, handles["write_report"].id}
    wait_for(lambda: asking <= {request.task_id for request in tasks.approvals()})
    wait_for(lambda: client.stats().dead_letters >= len(charges) + 3)
    return {name: handle.id for name, handle in handles.items()}


def add_history(client: Client) -> None:
    """Makes up the counts of the last day, since nobody can wait for a day to take a picture."""
    draw, now = random.Random(7), redis_now_ms() // 60_000
    for minute in range(now - 1439, now):
        done = int(900 + 350 * math.sin((minute - now) / 9) + draw.uniform(-90, 90))
        is_outage = now - minute in range(3, 9)
        failed = draw.randint(30, 70) if is_outage else draw.choice((0, 0, 0, 1, 2, 4))
        waited_ms = done * int(draw.uniform(20, 45) + done / 25) * (3 if is_outage else 1)
        counts = struct.pack(">6q", done, failed, 0, 2 * failed, done, waited_ms)
        key = keys.history(keys.root(client.namespace, 0), minute // 60)
        client.engine.execute(0, "SETRANGE", key, minute % 60 * len(counts), counts)


def wait_for(is_true: Callable[[], object]) -> None:
    """Returns when a condition holds. Raises TimeoutError."""
    deadline = time.monotonic() + WAIT_S
    while not is_true():
        if time.monotonic() > deadline:
            raise TimeoutError("The sample's tasks have not reached their states.")
        time.sleep(0.1)
