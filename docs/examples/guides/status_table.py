import asyncio
import sqlite3
import time
from collections.abc import Mapping
from contextlib import closing
from typing import Any

import coordq


def execute(query: str, *values: object) -> list[Any]:
    with closing(sqlite3.connect("jobs.db", timeout=60)) as database, database:
        database.execute("CREATE TABLE IF NOT EXISTS jobs (id PRIMARY KEY, status, version)")
        return database.execute(query, values).fetchall()


def set_status(task_id: str, status: str, version: int) -> None:
    """Adds or updates a row, unless it has a later status already."""
    query = """
        INSERT INTO jobs VALUES (?, ?, ?) ON CONFLICT (id) DO UPDATE
        SET status = excluded.status, version = excluded.version WHERE version < excluded.version
    """
    execute(query, task_id, status, version)


class TrackJobs(coordq.Middleware):
    def after_enqueue(self, task: coordq.OutgoingTask, handle: Any) -> None:
        set_status(handle.id, "pending", 0)

    async def before_run(self, ctx: coordq.Context, args: Mapping[str, Any]) -> None:
        await asyncio.to_thread(set_status, ctx.task_id, "started", 1)

    def on_end(self, task: coordq.Task) -> None:
        set_status(task.id, task.state, task.version)


agent = coordq.Agent("exports", middleware=[TrackJobs()])


@agent.task(max_attempts=1)
def export(rows: int) -> float:
    return 100 / rows


if __name__ == "__main__":
    export.delay(10)
    export.delay(0)
    export.options(delay="1h").delay(10).cancel()

    while execute("SELECT id FROM jobs WHERE status IN ('pending', 'started')"):
        time.sleep(0.1)
    for (status,) in execute("SELECT status FROM jobs ORDER BY id"):
        print(status)
