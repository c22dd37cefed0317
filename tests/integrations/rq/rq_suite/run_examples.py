"""Runs the examples in RQ's documentation that enqueue jobs, and writes down how the jobs end.

Arguments: the folder of RQ's source package, and the JSON file to write. A worker must be running.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from redis import Redis
from rq import Queue
from rq.job import Job

import tests.integrations.rq.rq_suite.redirect_port  # noqa: F401 - the examples use the default port
from tests.waiting import wait_until

PRELUDE = """
from datetime import datetime, timedelta
from redis import Redis
from rq import Queue, Repeat
from somewhere import *
redis = redis_conn = my_redis_conn = Redis()
q = queue = Queue(connection=redis)
user_id = qux = 42
"""
"""The names that the examples assume."""
ENQUEUES = re.compile(r"\.enqueue\w*\(")
LEFT_OUT = {
    r"^def ": "it defines its function in the producer, from where no worker can import it",
    r"Worker\(|is_async=False": "it runs the job itself",
    r"Webhook\(": "it calls a server on the internet",
    r"serializer=": "it needs a worker with other options",
    r"Job\.create\(": "it gives no connection, so RQ itself refuses it",
    r"job in queue": "RQ itself raises a TypeError for that expression",
    r"job\.delete\(": "its outcome depends on whether a worker has taken the job by then",
}
"""Patterns of examples that are not run, and why."""
ENDED = {"finished", "failed"}


def examples(source: Path) -> Iterator[tuple[str, str]]:
    """The place and the code of each example."""
    for page in [source / "README.md", *sorted(source.glob("docs/docs/*.md"))]:
        text = page.read_text(encoding="utf-8")
        for block in re.finditer(r"(?ms)^```python\n(.*?)^```", text):
            code, line = block[1], text.count("\n", 0, block.start(1)) + 1
            if ENQUEUES.search(code) and not re.search("|".join(LEFT_OUT), code, re.MULTILINE):
                yield f"{page.name}:{line}", code


def run_example(place: str, code: str, connection: Redis) -> list[Job]:
    """Run an example, and return the jobs that it has enqueued."""
    before = stored_jobs(connection)
    names: dict[str, Any] = {}
    exec(PRELUDE, names)  # noqa: S102 - our own code
    exec(compile(code, place, "exec"), names)  # noqa: S102 - RQ's documentation
    ids = [job_id for job_id, _ in stored_jobs(connection) - before]
    return [Job.fetch(job_id, connection) for job_id in ids]


def stored_jobs(connection: Redis) -> set[tuple[str, Any]]:
    """The id and the time of creation of each job: several examples use the same id."""
    keys = [key.decode() for key in connection.scan_iter("rq:job:*", 1000, "hash")]
    return {(key.removeprefix("rq:job:"), connection.hget(key, "created_at")) for key in keys}


def wait_for_statuses(jobs: list[Job], statuses: set[str], connection: Redis) -> None:
    def have_statuses() -> bool:
        make_scheduled_jobs_due(connection)
        return all(job.get_status().value in statuses for job in jobs)

    wait_until(have_statuses, what=f"{[job.description for job in jobs]} in {statuses}")


def make_scheduled_jobs_due(connection: Redis) -> None:
    """The examples have delays of up to half an hour."""
    for queue in Queue.all(connection):
        key = queue.scheduled_job_registry.key
        ids: Any = connection.zrangebyscore(key, 2, "+inf")
        if ids:
            connection.zadd(key, dict.fromkeys(ids, 1), xx=True)


def outcome(job: Job) -> dict[str, Any]:
    return {
        "call": job.description,
        "status": job.get_status().value,
        "results": [[result.type.name, result.return_value] for result in job.results()],
        "callbacks": int(job.connection.get(f"callbacks:{job.id}") or 0),
    }


def main(source: Path, report: Path) -> None:
    connection = Redis()
    jobs: dict[str, list[Job]] = {}
    for place, code in examples(source):
        jobs[place] = run_example(place, code, connection)
        wait_for_statuses(jobs[place], ENDED | {"scheduled"}, connection)
    wait_for_statuses([job for some in jobs.values() for job in some], ENDED, connection)
    outcomes = {place: sorted(map(outcome, some), key=repr) for place, some in jobs.items()}
    report.write_text(json.dumps(outcomes))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
