"""An audit never changes what is right, whatever happens while it reads."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable

import pytest

from coordq.engine.sync_engine import open_engine
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.audit.calls import AuditReport
from tests.work.consistency.test_queue_model import QueueMachine, random_operations
from tests.work.consistency.test_races import enqueue_in_batches
from tests.work.shard_client import ShardClient, task_request

pytestmark = pytest.mark.integration


class AuditedMachine(QueueMachine):
    """Runs an audit after every step, which must find nothing."""

    def indexes_are_right(self) -> None:
        """The audit of the product finds nothing either."""
        assert Audit(self.engine).run().findings == []


@pytest.mark.parametrize("seed", range(3))
def test_an_audit_after_each_random_operation_finds_nothing(redis_url: str, seed: int) -> None:
    """Every valid state is accepted."""
    queues = type("Walked", (AuditedMachine,), {"url": redis_url})()
    try:
        random_operations(queues, random.Random(1000 + seed), steps=80)
    finally:
        queues.teardown()


class BackgroundAudits:
    """Runs audits on its own connection, again and again, until it is stopped."""

    def __init__(self, url: str, namespace: str) -> None:
        self._place = url, namespace
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self.reports: list[AuditReport] = []
        self.failure: BaseException | None = None

    def _watch(self) -> None:
        url, namespace = self._place
        try:
            with open_engine(url, namespace=namespace) as engine:
                while not (self.reports and self._over.is_set()):
                    last = Audit(engine).run()
                    self.reports.append(last)
        except BaseException as error:  # noqa: BLE001 - shown by the test
            self.failure = error

    def has_suspected(self) -> bool:
        """Whether a page had a suspect, because something moved meanwhile."""
        return any(report.suspects for report in self.reports)

    def during(self, work: Callable[[], None]) -> None:
        """Run audits while `work` runs, and at least one completely."""
        self._thread.start()
        try:
            work()
        finally:
            self._over.set()
            self._thread.join()
        assert self.failure is None
        assert self.reports
        assert [one for report in self.reports for one in report.findings] == []


@pytest.mark.long
def test_audits_during_random_operations_repair_nothing(redis_url: str) -> None:
    """Pages are older than what they are compared with, so differences are only suspicions."""
    queues = type("Walked", (QueueMachine,), {"url": redis_url})()
    watch = BackgroundAudits(redis_url, queues.engine.namespace)
    try:
        watch.during(lambda: random_operations(queues, random.Random(7), steps=150))
    finally:
        queues.teardown()


@pytest.mark.long
def test_audits_of_a_queue_that_drains_repair_nothing(shard: ShardClient, redis_url: str) -> None:
    """Thousands of tasks change their state between two pages."""
    enqueue_in_batches(shard, 4000)
    watch = BackgroundAudits(redis_url, shard.engine.namespace)

    def drain() -> None:
        kinds = ("succeeded", "failed", "retry", "release", "snooze", "cancelled")
        dice = random.Random(3)
        for number in range(1000):
            if number >= 60 and watch.has_suspected():
                break
            for held in shard.claim(20).claims:
                shard.finish_one(held, dice.choice(kinds), delay_ms=dice.choice((0, 50)))
            shard.enqueue_request(task_request(delay=dice.choice((0, 0, 0.01)), unique="u"))

    watch.during(drain)

    assert watch.has_suspected(), "nothing moved between pages"
