"""Measures shared plans and their conflicts, through the public client.

An item has a title, status, assignee, progress and priority. Processes compare times on the
machine's monotonic clock. The many replicas are spread over four processes, and have read the plan
before they edit it.
"""

from __future__ import annotations

import multiprocessing
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from statistics import quantiles
from typing import Any

import coordq
from benchmarks.redis_server import BenchmarkServer, pss_mb
from coordq.base import clock
from coordq.coordination.plans import keys as plan_keys
from coordq.engine import keys

Figures = dict[str, float]


def plans(server: BenchmarkServer) -> Figures:
    """Returns the figures of latency, convergence and size."""
    server.flush()
    figures = latency(server.url, 500) | convergence(server.url, 4, 16, 600)
    figures |= size_after_concurrent(server.url, 4) | size_after_concurrent(server.url, 64)
    return figures | sizes(server.url, 100) | sizes(server.url, 10_000)


def conflicts(server: BenchmarkServer) -> Figures:
    """Returns how soon conflicts are stored, and what they take over six generations."""
    server.flush()
    return conflict_latency(server.url, 300) | growth(server.url, 30_000)


def million_edits(server: BenchmarkServer) -> Figures:
    """Returns what grows over a million edits: nearly three hours at 100 a second."""
    server.flush()
    return growth(server.url, 1_000_000)


def _fill(plan: coordq.Plan, items: int) -> None:
    chance = random.Random(0)
    for number in range(items):
        title = " ".join(chance.randbytes(3).hex() for _ in range(3))
        fields: dict[str, Any] = {"status": "queued", "progress": 1, "priority": "high"}
        plan.add(f"t{number}", title=title, assignee=f"agent-{number % 10}", **fields)
    plan.trim()


def _percentiles(title: str, seconds: list[float]) -> Figures:
    cuts = quantiles(seconds, n=100, method="inclusive")
    return {f"{title}, p{share}, ms": 1000 * cuts[share - 1] for share in (50, 95, 99)}


@contextmanager
def _process(work: Callable[..., None], *args: object) -> Iterator[Connection]:
    """Runs `work(pipe, *args)` in a new process until the block ends."""
    ours, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=work, args=(child_end, *args))
    with ours:
        with child_end:
            process.start()
        try:
            yield ours
        finally:
            process.kill()
            process.join()


def _watch(pipe: Connection, url: str) -> None:
    changes = coordq.connect(url).plans.open("latency", me="bob").watch(60)
    pipe.send("ready")
    for change in changes:
        pipe.send(clock.monotonic() - change.value)


def latency(url: str, edits: int) -> Figures:
    """From before an edit until `watch` yields it in another process, at 100 edits a second."""
    with coordq.connect(url) as client:
        _fill(plan := client.plans.open("latency", me="ada"), 100)
        with _process(_watch, url) as pipe:
            pipe.recv()
            seconds = []
            for number in range(edits):
                plan[f"t{number % 100}"].fields["sent"] = clock.monotonic()
                time.sleep(0.01)
                while pipe.poll():
                    seconds.append(pipe.recv())
            seconds += [pipe.recv() for _ in range(edits - len(seconds))]
    return _percentiles("plans: edit until another process has it", seconds)


def _edit_at_once(pipe: Connection, url: str, process: int, replicas: int, edits: int) -> None:
    client = coordq.connect(url)
    chance = random.Random(process)
    opened = [client.plans.open("many", me=f"agent-{process}-{n}") for n in range(replicas)]
    for plan in opened:
        plan.to_dict()
    pipe.send("ready")
    pipe.recv()
    for number in range(edits):
        field = chance.choice(["status", "assignee"])
        values: dict[str, Any] = {field: f"v{process}-{number}"}
        opened[number % replicas][f"t{chance.randrange(100)}"].update(**values)
    pipe.send(clock.monotonic())
    while pipe.recv() == "unsent":
        pipe.send(sum(plan.unsent for plan in opened))
    for plan in opened:
        plan.sync()
    digests = {plan.digest() for plan in opened}
    pipe.send(clock.monotonic())
    pipe.recv()
    pipe.send(digests)


def convergence(url: str, processes: int, replicas_each: int, edits: int) -> Figures:
    """From the last edit until every replica has merged all and computed its hash."""

    def ask(question: str) -> list[Any]:
        for pipe in pipes:
            pipe.send(question)
        return [pipe.recv() for pipe in pipes]

    with coordq.connect(url) as client:
        _fill(client.plans.open("many", me="ada"), 100)
    with ExitStack() as stack:
        pipes = [
            stack.enter_context(
                _process(_edit_at_once, url, number, replicas_each, edits // processes)
            )
            for number in range(processes)
        ]
        for pipe in pipes:
            pipe.recv()
        last_edit = max(ask("edit"))
        while any(ask("unsent")):
            time.sleep(0.01)
        seconds = max(ask("sync")) - last_edit
        digests = set().union(*ask("digest"))
    title = f"plans, {processes * replicas_each} replicas, {edits} edits at once"
    return {f"{title}: last edit to one state, s": seconds, f"{title}: hashes": len(digests)}


def sizes(url: str, items: int) -> Figures:
    """The bytes of an edit, also as a share of the whole plan."""
    name = f"size-{items}"
    title = f"plans, {items:,} items"
    with coordq.connect(url) as client:

        def stored_bytes() -> int:
            plan.sync()
            return next(info.stored_bytes for info in client.plans.list() if info.name == name)

        _fill(plan := client.plans.open(name, me="ada"), items)
        full = stored_bytes()
        plan["t1"].update(status="done")
        delta = stored_bytes() - full
        plan.close()
        return {
            f"{title}: one-field edit, bytes": delta,
            f"{title}: one-field edit, % of the full state": 100 * delta / full,
        }


def size_after_concurrent(url: str, writers: int) -> Figures:
    """The bytes of a one-field edit that is the first to follow the edits of many writers."""
    name = f"after-{writers}"
    with coordq.connect(url) as client:

        def stored_bytes() -> int:
            plan.sync()
            return next(info.stored_bytes for info in client.plans.list() if info.name == name)

        _fill(plan := client.plans.open(name, me="ada"), 100)
        others = [client.plans.open(name, me=f"agent-{number}") for number in range(writers)]
        for number, other in enumerate(others):
            other.go_offline()
            other[f"t{number}"].update(assignee="me")
        for other in others:
            other.close()
        before = stored_bytes()
        plan["t1"].update(status="done")
        title = f"plans: the first edit after {writers} concurrent writers, bytes"
        return {title: stored_bytes() - before}


def conflict_latency(url: str, count: int) -> Figures:
    """From before the second write until Redis has the conflict; two clients of one process."""
    with coordq.connect(url) as first, coordq.connect(url) as second:
        _fill(ada := first.plans.open("conflicts", me="ada"), 100)
        bob = second.plans.open("conflicts", me="bob")
        seconds = []
        key = plan_keys.plan_conflicts(keys.root(first.namespace, 0), "conflicts")
        for number in range(count):
            before = first.engine.execute(0, "LLEN", key)
            with bob._replica.lock:  # noqa: SLF001 - so bob cannot hear of the first write
                ada[f"t{number % 100}"].update(assignee=f"a{number}")
                began = clock.monotonic()
                bob[f"t{number % 100}"].update(assignee=f"b{number}")
            while first.engine.execute(0, "LLEN", key) == before:
                if clock.monotonic() > began + 60:
                    raise TimeoutError("a conflict was not found")
                time.sleep(0.0005)
            seconds.append(clock.monotonic() - began)
            time.sleep(0.02)
    return _percentiles("conflicts: second write until stored", seconds)


def growth(url: str, edits: int) -> Figures:
    """The peaks of memory while two replicas edit 100 items; a tenth of the edits conflict.

    The bounded tables of a replica (RECENT_MAX) are full only after 100,000 of these edits.
    """
    with coordq.connect(url) as client:

        def redis_mb(pattern: str) -> float:
            ask = client.engine.execute
            matching = ask(0, "KEYS", keys.root(client.namespace, 0) + pattern)
            return sum(ask(0, "MEMORY", "USAGE", key, "SAMPLES", 0) or 0 for key in matching) / 1e6

        _fill(ada := client.plans.open("growth", me="ada"), 100)
        bob = client.plans.open("growth", me="bob")
        samples = []
        for turn in range(edits // 100):
            with ada._replica.lock, bob._replica.lock:  # noqa: SLF001 - as above
                for number in range(50):
                    ada[f"t{number}"].update(assignee=f"a{turn}")
                    bob[f"t{number + 40}"].update(assignee=f"b{turn}")
            for plan in (ada, bob, ada):
                plan.sync()
            if turn % 7 == 0:
                patterns = ("plan-deltas:growth", "plan-snapshot:*", "plan*conflict*:growth")
                samples.append((*map(redis_mb, patterns), pss_mb(os.getpid())))
        if ada.digest() != bob.digest():
            raise AssertionError("the replicas differ")
    figures = {}
    half = len(samples) // 2
    for column, part in enumerate(("stream", "snapshot", "stored conflicts", "process")):
        values = [row[column] for row in samples]
        title = f"plans, {edits:,} edits: {part}"
        figures[f"{title}, peak, MB"] = max(values)
        figures[f"{title}, peak, second : first half"] = max(values[half:]) / (
            max(values[:half]) or 1
        )
    return figures
