"""The task queues that `compare-peers` measures, each with the same small application.

An application has five tasks, which return their number and are enqueued in turn, with the queue's
usual call. Every STAMP_EVERY-th task appends the time to the file STAMPS. All queues keep results,
so that they do the same work.

Run as a program, an application makes calls one by one for SECONDS, and prints the time of each as
JSON. With `run N` it waits for each result. With `enqueue N` it does not, and afterwards fills the
backlog up to N tasks as fast as it can.
"""

from __future__ import annotations

from typing import Final, NamedTuple

PYTHON_START: Final = """
import json, os, sys, time

URL, PAYLOAD = os.environ["REDIS_URL"], "x" * 100
IS_TUNED, STAMP_EVERY = os.environ["SETUP"] == "tuned", int(os.environ["STAMP_EVERY"])
SECONDS = float(os.environ["SECONDS"])
NAMES = [f"task{index}" for index in range(5)]

def work(number: int, payload: str) -> int:
    if (number + 1) % STAMP_EVERY == 0:
        with open(os.environ["STAMPS"], "a") as file:
            file.write(f"{time.time()}\\n")
    return number

async def work_async(number: int, payload: str) -> int:
    return work(number, payload)
"""
SYNC_END: Final = """
def measure(mode, amount):
    times, end = [], time.perf_counter() + SECONDS
    for number in range(int(amount)):
        began = time.perf_counter()
        handle = calls[number % len(calls)](number, PAYLOAD)
        assert mode == "enqueue" or result(handle) == number
        times.append(time.perf_counter() - began)
        if began > end:
            break
    if mode == "enqueue":
        fill(range(len(times), int(amount)))
    print(json.dumps(times))

if __name__ == "__main__":
    measure(*sys.argv[1:])
"""
FILL_ONE_BY_ONE: Final = """
def fill(numbers):
    for number in numbers:
        calls[number % len(calls)](number, PAYLOAD)
"""
COORDQ: Final = """
import coordq

agent = coordq.Agent("bench")
tasks = [agent.task(name=name)(HANDLER) for name in NAMES]
calls = [task.delay for task in tasks]

def fill(numbers):
    with coordq.connect() as client:
        client.tasks.enqueue_many(tasks[n % len(tasks)].item(n, PAYLOAD) for n in numbers)

def result(handle):
    return handle.result(timeout=60)
"""
CELERY: Final = """
from celery import Celery

app = Celery("app", broker=URL, backend=URL)
calls = [app.task(name=name)(work).delay for name in NAMES]

def result(handle):
    return handle.get(timeout=60)
"""
DRAMATIQ: Final = """
import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results, backends

broker = RedisBroker(url=URL)
broker.add_middleware(Results(backend=backends.RedisBackend(url=URL)))
dramatiq.set_broker(broker)
calls = [dramatiq.actor(work, actor_name=name, store_results=True).send for name in NAMES]

def result(message):
    return message.get_result(block=True, timeout=60_000)
"""
RQ: Final = """
globals().update(dict.fromkeys(NAMES, work))

if __name__ == "__main__":  # the default worker imports this file for each job
    import functools, redis, rq
    queue = rq.Queue(connection=redis.Redis.from_url(URL))
    calls = [functools.partial(queue.enqueue, f"app.{name}") for name in NAMES]

def result(job):
    return job.latest_result(timeout=60).return_value
"""
ARDIQ: Final = """
import asyncio, itertools
from ardiq import Ardiq

app = Ardiq(redis_url=URL, **({"concurrency": 100} if IS_TUNED else {}))
calls = [app.task(name=name)(work_async).enqueue for name in NAMES]

async def measure(mode, amount):
    times, end = [], time.perf_counter() + SECONDS
    for number in range(int(amount)):
        began = time.perf_counter()
        job = await calls[number % len(calls)](number, PAYLOAD)
        assert mode == "enqueue" or (await job.result(timeout=60)).value == number
        times.append(time.perf_counter() - began)
        if began > end:
            break
    if mode == "enqueue":
        for numbers in itertools.batched(range(len(times), int(amount)), 200):
            await asyncio.gather(*(calls[n % len(calls)](n, PAYLOAD) for n in numbers))
    print(json.dumps(times))

if __name__ == "__main__":
    import uvloop
    uvloop.run(measure(*sys.argv[1:]))
"""
BULLMQ: Final = """
const { appendFileSync } = require("fs");
const { Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");

const [mode, amount] = process.argv.slice(2), payload = "x".repeat(100);
const { REDIS_URL, SECONDS, SETUP, STAMPS, STAMP_EVERY } = process.env;
const connect = () => new Redis(REDIS_URL, { maxRetriesPerRequest: null });
const settings = SETUP === "tuned" ? { concurrency: 100 } : {};

async function work({ data: { number } }) {
  if ((number + 1) % STAMP_EVERY === 0) appendFileSync(STAMPS, `${Date.now() / 1e3}\\n`);
  return number;
}

async function measure() {
  const queue = new Queue("bench", { connection: connect() }), times = [];
  const lastEventId = `${Date.now()}-0`;  // the first job may end before the first read
  const events = mode === "run" && new QueueEvents("bench", { connection: connect(), lastEventId });
  if (events) await events.waitUntilReady();
  const end = performance.now() + SECONDS * 1e3;
  for (let number = 0; number < amount; number++) {
    const began = performance.now();
    const job = await queue.add(`task${number % 5}`, { number, payload });
    if (events && (await job.waitUntilFinished(events, 60000)) !== number) throw Error("result");
    times.push((performance.now() - began) / 1e3);
    if (began > end) break;
  }
  for (let first = times.length; mode === "enqueue" && first < amount; first += 500) {
    const numbers = Array.from({ length: Math.min(500, amount - first) }, (_, i) => first + i);
    const job = (number) => ({ name: `task${number % 5}`, data: { number, payload } });
    await queue.addBulk(numbers.map(job));
  }
  process.stdout.write(JSON.stringify(times), () => process.exit());
}

if (mode === "worker") new Worker("bench", work, { connection: connect(), ...settings });
else measure();
"""


class WorkerSetup(NamedTuple):
    """One way to run a queue's worker."""

    command: str
    """It may begin with environment variables. `{url}` stands for the URL of Redis."""
    note: str
    """The settings that the command does not show."""
    backlog: int
    """The number of tasks to drain. It is chosen to take about four seconds on two cores."""


class Peer(NamedTuple):
    """A task queue, and how it is installed and run."""

    runtime: str
    """The installer of its environment, pip or npm; empty for this checkout's environment."""
    packages: str
    application: str
    defaults: WorkerSetup
    tuned: WorkerSetup | None
    """The fastest way that we know to run empty tasks in one process."""


COORDQ_DEF: Final = "coordq def"
COORDQ_ASYNC: Final = "coordq async"
PEERS: Final = {
    COORDQ_DEF: Peer(
        "",
        "",
        PYTHON_START + COORDQ.replace("HANDLER", "work") + SYNC_END,
        WorkerSetup("coordq worker app.py", "def tasks, 16 threads, logs each task", 60_000),
        None,
    ),
    COORDQ_ASYNC: Peer(
        "",
        "",
        PYTHON_START + COORDQ.replace("HANDLER", "work_async") + SYNC_END,
        WorkerSetup("coordq worker app.py", "async def tasks, 16 at once, logs each task", 60_000),
        WorkerSetup(
            "coordq worker app.py --concurrency 100 --no-log-tasks", "async def tasks", 90_000
        ),
    ),
    "ardiq": Peer(
        "pip",
        "ardiq==1.2.0 uvloop==0.24.0",
        PYTHON_START + ARDIQ,
        WorkerSetup("PYTHONPATH=. ardiq run app:app", "async def tasks, 16 at once", 30_000),
        WorkerSetup("PYTHONPATH=. ardiq run app:app", "async def tasks, concurrency=100", 40_000),
    ),
    "BullMQ": Peer(
        "npm",
        "bullmq@6.9.14 ioredis@6.2.0",
        BULLMQ,
        WorkerSetup("node app.cjs worker", "async functions, one at a time", 14_000),
        WorkerSetup("node app.cjs worker", "async functions, concurrency: 100", 55_000),
    ),
    "Dramatiq": Peer(
        "pip",
        "dramatiq[redis]==2.2.1 hiredis==3.5.0",
        PYTHON_START + DRAMATIQ + FILL_ONE_BY_ONE + SYNC_END,
        WorkerSetup("dramatiq app", "def tasks, a process with 8 threads for each core", 10_000),
        WorkerSetup(
            "dramatiq_queue_prefetch=1000 dramatiq app -p 1 -t 1",
            "def tasks",
            8_000,
        ),
    ),
    "Celery": Peer(
        "pip",
        "celery[redis]==5.7.0 hiredis==3.5.0",
        PYTHON_START + CELERY + FILL_ONE_BY_ONE + SYNC_END,
        WorkerSetup("celery -A app worker", "def tasks, a process for each core", 3_000),
        WorkerSetup(
            "celery -A app worker -P solo --prefetch-multiplier 64 "
            "--without-gossip --without-mingle --without-heartbeat",
            "def tasks",
            3_000,
        ),
    ),
    "RQ": Peer(
        "pip",
        "rq==3.1.0 hiredis==3.5.0",
        PYTHON_START + RQ + FILL_ONE_BY_ONE + SYNC_END,
        WorkerSetup("rq worker --url {url}", "def tasks, forks for each task and logs it", 200),
        WorkerSetup("rq worker --url {url} --quiet -w rq.SimpleWorker", "def tasks", 900),
    ),
}
