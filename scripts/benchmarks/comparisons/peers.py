"""The task queues that `compare-peers` measures, each with the same small application.

An application has one task, which returns its number. Every hundredth task appends the time and the
worker's pid to the file STAMPS. Run as a program, an application enqueues tasks one by one
(`enqueue N`) or waits for each result (`run N`), and prints the seconds of each call as JSON.
All queues acknowledge a task after it has run, and keep its result.
"""

from __future__ import annotations

from typing import Final, NamedTuple

PYTHON_START: Final = """
import asyncio, inspect, json, os, sys, time

URL, PAYLOAD = os.environ["REDIS_URL"], "x" * 100

def work(number):
    if number % 100 == 0:
        with open(os.environ["STAMPS"], "a") as file:
            file.write(f"{time.time()} {os.getpid()}\\n")
    return number
"""
PYTHON_END: Final = """
async def measure(function, amount):
    times = []
    for number in range(amount):
        began = time.perf_counter()
        result = function(number)
        result = await result if inspect.iscoroutine(result) else result
        times.append(time.perf_counter() - began)
        assert function is enqueue or result == number
    print(json.dumps(times))

if __name__ == "__main__":
    import uvloop
    uvloop.run(measure(globals()[sys.argv[1]], int(sys.argv[2])))
"""
COORDQ: Final = """
import coordq

agent = coordq.Agent("bench")
client = coordq.connect(URL) if __name__ == "__main__" else None

@agent.task
async def noop(number: int, payload: str) -> int:
    return work(number)

def enqueue(number):
    client.tasks.enqueue("noop", {"number": number, "payload": PAYLOAD})

def run(number):
    return client.tasks.run("noop", {"number": number, "payload": PAYLOAD})
"""
ARDIQ: Final = """
from ardiq import Ardiq

app = Ardiq(redis_url=URL, queue_name="bench", concurrency=100)

@app.task(name="noop")
async def noop(number, payload):
    return work(number)

def enqueue(number):
    return noop.enqueue(number, PAYLOAD)

async def run(number):
    return (await (await enqueue(number)).result(timeout=60)).value
"""
CELERY: Final = """
from celery import Celery

app = Celery("app", broker=URL, backend=URL)
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=64)

@app.task(name="noop")
def noop(number, payload):
    return work(number)

def enqueue(number):
    return noop.delay(number, PAYLOAD)

def run(number):
    return enqueue(number).get(timeout=60)
"""
RQ: Final = """
import redis, rq

queue = rq.Queue(connection=redis.Redis.from_url(URL))

def noop(number, payload):
    return work(number)

def enqueue(number):
    return queue.enqueue("app.noop", number, PAYLOAD)

def run(number):
    return enqueue(number).latest_result(timeout=60).return_value
"""
BULLMQ: Final = """
const { appendFileSync } = require("fs");
const { Queue, QueueEvents, Worker } = require("bullmq");
const Redis = require("ioredis");

const [mode, amount] = process.argv.slice(2), payload = "x".repeat(100);
const { REDIS_URL, STAMPS } = process.env;
const connect = () => new Redis(REDIS_URL, { maxRetriesPerRequest: null });

async function noop({ data: { number } }) {
  if (number % 100 === 0) appendFileSync(STAMPS, `${Date.now() / 1e3} ${process.pid}\\n`);
  return number;
}

async function measure() {
  const queue = new Queue("bench", { connection: connect() }), times = [];
  const events = mode === "run" && new QueueEvents("bench", { connection: connect() });
  if (events) await events.waitUntilReady();
  for (let number = 0; number < amount; number++) {
    const began = performance.now(), job = await queue.add("noop", { number, payload });
    if (events && (await job.waitUntilFinished(events, 60000)) !== number) throw Error("result");
    times.push((performance.now() - began) / 1e3);
  }
  process.stdout.write(JSON.stringify(times), () => process.exit());
}

if (mode === "worker") new Worker("bench", noop, { connection: connect(), concurrency: 100 });
else measure();
"""


class Peer(NamedTuple):
    """A task queue, and how it is installed and run."""

    runtime: str
    """The program that its environment is made with; empty for this checkout's environment."""
    packages: str
    application: str
    worker: str
    """The command of a worker with one process. `{url}` stands for the URL of Redis."""
    backlog: int
    """So many tasks are drained; it takes a second or more."""


PEERS: Final = {
    "coordq": Peer(
        "",
        "",
        PYTHON_START + COORDQ + PYTHON_END,
        "coordq worker app.py --url {url} --concurrency 100 --log-level warning",
        60_000,
    ),
    "ardiq": Peer(
        "python3.12",
        "ardiq==1.2.0 uvloop==0.23.0",
        PYTHON_START + ARDIQ + PYTHON_END,
        "ardiq run app:app -q",
        20_000,
    ),
    "BullMQ": Peer("npm", "bullmq@6.7.0 ioredis@6.0.0", BULLMQ, "node app.cjs worker", 20_000),
    "Celery": Peer(
        "python3",
        "celery[redis]==5.7.0 hiredis==3.5.0 uvloop==0.23.0",
        PYTHON_START + CELERY + PYTHON_END,
        "celery -A app worker -P solo --without-gossip --without-mingle --without-heartbeat",
        4_000,
    ),
    "RQ": Peer(
        "python3",
        "rq==2.12.0 hiredis==3.5.0 uvloop==0.23.0",
        PYTHON_START + RQ + PYTHON_END,
        "rq worker --url {url} --quiet --worker-class rq.SimpleWorker",
        3_000,
    ),
}
"""Celery and RQ run without a process for each task, which is their fastest way."""
