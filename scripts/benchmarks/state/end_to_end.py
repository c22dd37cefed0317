"""Measures "claim, assign, notify, remember", as one agent does it through the sync client.

The time runs from before the claim until Redis has acknowledged the plan's edit and the entry, and
a second client has received the message. The plan has an item for each task; the memory begins with
1,000 entries. The second client checks at the end that it sees all of it.
"""

from __future__ import annotations

from itertools import pairwise
from statistics import median, quantiles
from typing import Final

import coordq
from benchmarks.redis_server import BenchmarkServer
from coordq.base import clock

STEPS: Final = ("claim", "assign", "notify", "remember")
TITLE: Final = f"end to end: {', '.join(STEPS)}"


def end_to_end(server: BenchmarkServer) -> dict[str, float]:
    """Returns all figures."""
    server.flush()
    return measure(server.url, tasks=500, entries=1000)


def measure(url: str, *, tasks: int, entries: int) -> dict[str, float]:
    """Returns the percentiles of the whole, and the median of each step."""
    with (
        coordq.connect(url) as agent,
        coordq.connect(url) as lead,
        agent.plans.open("release", me="ada") as plan,
        lead.bus.subscribe("release.assigned") as messages,
    ):
        for number in range(entries):
            lead.memory.add(f"Lesson {number} of an earlier release")
        for number in range(tasks):
            plan.add(f"item-{number}", title=f"Part {number}")
            lead.tasks.enqueue("review", {"item": f"item-{number}"}, capabilities=["python"])
        plan.sync()
        runs = []
        for _ in range(tasks):
            times = [clock.monotonic()]
            task = agent.tasks.claim(me="ada", capabilities=["python"])
            assert task is not None
            times.append(clock.monotonic())
            plan[task.args["item"]].update(assignee="ada", status="running")
            plan.sync()
            times.append(clock.monotonic())
            agent.bus.publish("release.assigned", task.args)
            message = messages.receive(60)
            assert message is not None
            times.append(clock.monotonic())
            task.memory.add(f"ada reviews {task.args['item']}", tags=["assignment"])
            runs.append([*times, clock.monotonic()])
            message.ack()
            task.finish()
        with lead.plans.open("release", me="lead") as seen:
            assert [item.assignee for item in seen] == ["ada"] * tasks
        assert lead.memory.stats().warm == entries + tasks
    whole = quantiles([1000 * (run[-1] - run[0]) for run in runs], n=100, method="inclusive")
    parts = zip(*([end - start for start, end in pairwise(run)] for run in runs), strict=True)
    return {f"{TITLE}, p{rank}, ms": whole[rank - 1] for rank in (50, 95, 99)} | {
        f"end to end: {step} alone, {tasks} items, {entries:,} entries, p50, ms": 1000
        * median(part)
        for step, part in zip(STEPS, parts, strict=True)
    }
