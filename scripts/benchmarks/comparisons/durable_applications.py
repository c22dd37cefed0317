"""The same small application on coordq, DBOS and Temporal, for `compare-durable`.

It has one workflow, which takes a number of steps one after another. Each step returns 1 kB. With
`children`, the workflow also starts a child after each step, and waits for it. A child works for
100 ms. It is a task in coordq, a workflow in DBOS, and an activity in Temporal.

Run as a program with `measure RUNS AT_ONCE STEPS CHILDREN`, an application prints the seconds of
each round of concurrent runs as JSON, from before their start until the caller has all results.
"""

from __future__ import annotations

from typing import Final

START: Final = """
import asyncio, json, os, sys, time, uuid

URL, TEXT, CHILD_S = os.environ["STORE_URL"], "x" * 1000, 0.1

async def measure(run):
    rounds, at_once, steps, children = map(int, sys.argv[2:])
    await run(2, True)  # loads the code
    await asyncio.gather(*(run(1, False) for _ in range(at_once)))  # opens the connections
    times = []
    for _ in range(rounds):
        began = time.perf_counter()
        sizes = await asyncio.gather(*(run(steps, bool(children)) for _ in range(at_once)))
        times.append(time.perf_counter() - began)
        assert set(sizes) == {steps * (1 + children) * len(TEXT)}
    print(json.dumps(times), flush=True)
"""
COORDQ: Final = """
import coordq, uvloop

agent = coordq.Agent("bench")

async def answer() -> str:
    return TEXT

@agent.task
async def child() -> str:
    await asyncio.sleep(CHILD_S)
    return TEXT

@agent.task
async def work(ctx: coordq.Context, steps: int, children: bool) -> int:
    size = 0
    for _ in range(steps):
        size += len(await ctx.step("answer", answer))
        if children:
            size += len(await ctx.wait_for(await ctx.spawn(child)))
    return size

async def main():
    async with coordq.connect_async(URL) as client:
        def run(steps, children):
            arguments = {"steps": steps, "children": children}
            return client.tasks.run("work", arguments, wait_timeout=600)
        await measure(run)

if __name__ == "__main__":
    uvloop.run(main())
"""
DBOS: Final = """
from concurrent.futures import ThreadPoolExecutor
from dbos import DBOS

DBOS(config={"name": "bench", "system_database_url": URL, "log_level": "ERROR"})

@DBOS.step()
def answer():
    return TEXT

@DBOS.workflow()
def child():
    time.sleep(CHILD_S)
    return TEXT

@DBOS.workflow()
def work(steps, children):
    size = 0
    for _ in range(steps):
        size += len(answer())
        if children:
            size += len(child())
    return size

def run(steps, children):
    return asyncio.get_running_loop().run_in_executor(threads, work, steps, children)

DBOS.launch()
with ThreadPoolExecutor(100) as threads:
    asyncio.run(measure(run))
DBOS.destroy()
"""
TEMPORAL: Final = """
from datetime import timedelta
import uvloop
from temporalio import activity, client, worker, workflow

execute, TIMEOUT = workflow.{execute}, timedelta(seconds=60)

@activity.defn
async def answer() -> str:
    return TEXT

@activity.defn
async def child() -> str:  # any worker can run it, and a child workflow would only add to it
    await asyncio.sleep(CHILD_S)
    return TEXT

@workflow.defn(sandboxed=False)
class Work:
    @workflow.run
    async def run(self, steps: int, children: bool) -> int:
        size = 0
        for _ in range(steps):
            size += len(await execute(answer, start_to_close_timeout=TIMEOUT))
            if children:
                size += len(await workflow.execute_activity(child, start_to_close_timeout=TIMEOUT))
        return size

async def main():
    server = await client.Client.connect(URL)
    if sys.argv[1] == "worker":
        await worker.Worker(
            server, task_queue="bench", workflows=[Work], activities=[answer, child]
        ).run()
        return
    def run(*args):
        return server.execute_workflow(Work.run, args=args, id=uuid.uuid4().hex, task_queue="bench")
    await measure(run)

uvloop.run(main())
"""
"""`{execute}` stands for the function that runs a step."""
