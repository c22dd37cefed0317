"""A pytest plugin for RQ's own tests: their workers claim through coordq.

It runs in a process in which `tests` is RQ's package. It reads:

    RQ_SUITE_PORT     the server's port
    RQ_SUITE_CLAIMS   a file that gets the name of the running test for each job that coordq claimed
    RQ_SUITE_BUG      if set, claims have a bug

There is no parent process, so leases are long and are not extended. A job has one attempt, as with
`--attempts 1`: RQ's tests expect a job to fail when its process is killed.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Any

import pytest
import rq
import rq.worker
from rq.job import Job

from coordq.engine.sync_engine import open_engine
from coordq.integrations.rq.calls import RQClaimResult
from coordq.integrations.rq.worker.claiming_worker import ClaimingWorker, with_mixin
from coordq.integrations.rq.worker.job_claims import JobClaims
from coordq.work.worker.shared_claim_table import SharedClaimTable

PORT = int(os.environ["RQ_SUITE_PORT"])
CLAIMS = Path(os.environ["RQ_SUITE_CLAIMS"])
LEASE_MS = 600_000
NEVER_S = 2**33
CLASSES = ("Worker", "SimpleWorker", "RoundRobinWorker", "RandomWorker", "HerokuWorker")

_opened = ExitStack()


class ReversedClaims(JobClaims):
    """The planted bug: the last queue comes first."""

    def claim(self, queues: Sequence[rq.Queue]) -> RQClaimResult | None:
        return super().claim(queues[::-1])


class SuiteWorker(ClaimingWorker):
    """Opens its claims when it first needs them, in the database of its connection."""

    @cached_property
    def claims(self) -> JobClaims:  # type: ignore[override]
        database = self.connection.connection_pool.connection_kwargs.get("db", 0)
        engine = _opened.enter_context(open_engine(f"redis://127.0.0.1:{PORT}/{database}"))
        table = SharedClaimTable.create(rows=1, shards=1)
        _opened.callback(table.close)
        table.confirm(0, NEVER_S)
        kind = ReversedClaims if os.environ.get("RQ_SUITE_BUG") else JobClaims
        claims = kind(engine, table, name=f"{self.name}/0.0", lease_ms=LEASE_MS, attempts=1)
        _opened.callback(claims.close)
        return claims

    def execute_job(self, job: Job, queue: rq.Queue) -> None:
        if self.job_run is not None:
            with CLAIMS.open("a") as file:
                file.write(os.environ["PYTEST_CURRENT_TEST"] + "\n")
        super().execute_job(job, queue)

    def unsubscribe(self) -> None:
        """End redis-py's thread with a message. RQ's way may wait a minute for it."""
        thread: Any = self.pubsub_thread
        if thread is not None:
            thread._running.clear()
            self.connection.publish(self.pubsub_channel_name, '{"command": "none"}')
            thread.join(1)


def pytest_configure() -> None:
    """Put our classes in the place of RQ's, before its tests import them."""
    modules = [module for name, module in sys.modules.items() if name.split(".")[0] == "rq"]
    for name in CLASSES:
        base = getattr(rq.worker, name)
        ours = globals()[name] = with_mixin(SuiteWorker, base)  # here pickle looks for it
        for module in modules:
            if getattr(module, name, None) is base:
                setattr(module, name, ours)


def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Keep the tests that name a worker, themselves or in their `setUp`; the others test RQ."""

    def is_wanted(item: pytest.Function) -> bool:
        parts = filter(None, [item.function, getattr(item.cls, "setUp", None)])
        source = "".join(map(inspect.getsource, parts))
        return "worker" in source.lower()

    items[:] = filter(is_wanted, items)


@pytest.fixture(autouse=True)
def _close_claims() -> Iterator[None]:
    with _opened:
        yield
