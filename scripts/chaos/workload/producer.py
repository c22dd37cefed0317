"""A producer: enqueues tasks and sends messages, and records what Redis acknowledged.

It is a program of its own. It repeats a batch with the same ids until Redis has taken it. Whatever
its journal calls acknowledged must never be lost. When it is started again after a kill, it
continues where its journals end.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections import Counter
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import coordq
from chaos.history.journal import Journal, all_lines, monotonic_ms
from chaos.workload.flows import FlowProducer
from chaos.workload.listeners import visibility_for
from chaos.workload.messages import MessageProducer
from chaos.workload.producer_options import ProducerOptions
from chaos.workload.retry import RETRY_S, retry_until_accepted
from chaos.workload.shared_state import FAULTS_ENDED, SharedStateThread
from chaos.workload.tasks import PlannedTask, is_ordered, planned_tasks, short_tasks
from chaos.workload.team_users import start_team_users
from coordq import Client
from coordq.base import clock
from coordq.errors import CoordqError, InvalidInput
from coordq.work._sync.api import TaskHandle
from coordq.work.limits.model import LIMITS_SHARD
from coordq.work.tasks.options.model import unique_digest

Handle = TaskHandle[Any]
Item = tuple[str, dict[str, Any], dict[str, Any]]
TICK_S: Final = 0.05
BATCH_MAX: Final = 200
WAVE_S: Final = 3.0
WAVE_MAX: Final = 5000
SINGLES: Final = 5
"""So many tasks of a batch are enqueued one by one."""


class Producer:
    """A producer, from its start to its end or death."""

    def __init__(self, options: ProducerOptions) -> None:
        self._options = options
        folder = Path(options.folder)
        prefix = f"producer-{options.number}-"
        records = [(line[0], line[1]) for line in all_lines(folder, f"{prefix}*.journal")]
        kinds = Counter(kind for kind, _ in records)
        self.done = kinds["enqueued"]
        self._drawn = self.done + kinds["duplicate"]
        self._journal = Journal(folder / f"{prefix}{os.getpid()}-{monotonic_ms()}.journal")
        started = {flow_id for kind, flow_id in records if kind == "flow-submitted"}
        self._flows = FlowProducer(folder / f"{prefix}flow", self._journal, started)
        sent = kinds["published"] + kinds["turn-said"]
        self._messages = MessageProducer(
            options.seed, options.number, self._journal, sent, visibility_for(options.lease_s)
        )
        tasks = planned_tasks(
            options.seed, options.number, producers=options.producers, lease_s=options.lease_s
        )
        if options.backlogs:
            tasks = short_tasks(options.seed, options.number)
        self._tasks = islice(tasks, self._drawn, None)

    def run(self) -> None:
        """Enqueues everything, at the rate of its options."""
        options = self._options
        began = clock.monotonic()
        before = self.done
        tick_s, batch_max = (WAVE_S, WAVE_MAX) if options.backlogs else (TICK_S, BATCH_MAX)
        shared_state = SharedStateThread(options)
        if options.state_round_s:
            shared_state.start()
        load_ended = threading.Event()
        team_users = start_team_users(options, load_ended) if options.teams else None
        with self._connect() as client:
            while (left := self._count_left()) > 0:
                self._keep_up(client)
                expected = before + int((clock.monotonic() - began) * options.rate) + 1
                amount = min(batch_max, expected - self.done, left)
                if amount > 0:
                    self._enqueue(client, list(islice(self._tasks, amount)))
                time.sleep(tick_s)
            load_ended.set()
            self._keep_up(client)
            self._messages.finish(client)
        if options.state_round_s:
            shared_state.join()
        if team_users:
            team_users.join()

    def _count_left(self) -> int:
        """Nobody knows beforehand how long failovers take, and the last one needs load too."""
        options = self._options
        if options.outlasts_faults and not Path(options.folder, FAULTS_ENDED).exists():
            return WAVE_MAX
        return options.tasks - self.done

    def _keep_up(self, client: Client) -> None:
        options = self._options
        self._flows.keep_up(client, self.done, share=options.flows)
        self._messages.keep_up(client, self.done, share=options.messages)

    def _connect(self) -> Client:
        while True:
            try:
                return coordq.connect(self._options.url, namespace=self._options.namespace)
            except InvalidInput:
                raise
            except CoordqError:
                time.sleep(RETRY_S)

    def _enqueue(self, client: Client, batch: list[PlannedTask]) -> None:
        shards = client.engine.shards
        items: list[Item] = []
        for index, task in enumerate(batch):
            task_id = coordq.new_id(_shard(task, self._drawn + index, shards))
            items.append((task.name, task.args, task.options | {"id": task_id}))
        keys = [str(options.get("unique", "-")) for _, _, options in items]
        self._journal.write_all(
            [
                ("enqueueing", options["id"], key, ",".join(options.get("limits", ())) or "-")
                for (_, _, options), key in zip(items, keys, strict=True)
            ]
        )
        handles: list[Handle] = []
        for first in [*range(min(SINGLES, len(items))), SINGLES]:
            batch_part = slice(first, first + 1 if first < SINGLES else None)
            requested_ms = monotonic_ms()
            accepted = retry_until_accepted(partial(_enqueue, client, items[batch_part]))
            self._acknowledged(accepted, batch[batch_part], keys[batch_part], requested_ms)
            handles += accepted
        for handle, task in zip(handles, batch, strict=True):
            if task.cancel:
                self._cancel(client, handle.id)

    def _acknowledged(
        self, handles: list[Handle], tasks: list[PlannedTask], keys: list[str], requested_ms: int
    ) -> None:
        """Records what Redis has taken; a duplicate of a unique key was not created."""
        now = monotonic_ms()
        self._journal.write_all(
            [
                (
                    "enqueued" if handle.created else "duplicate",
                    handle.id,
                    task.name,
                    key,
                    requested_ms,
                    now,
                )
                for handle, task, key in zip(handles, tasks, keys, strict=True)
            ]
        )
        self._drawn += len(handles)
        self.done += sum(handle.created for handle in handles)

    def _cancel(self, client: Client, task_id: str) -> None:
        try:
            result = client.tasks.cancel(task_id, reason="changed my mind")
        except CoordqError as error:
            self._journal.write("cancelled", task_id, error.code)
        else:
            self._journal.write("cancelled", task_id, getattr(result, "value", result))


def _shard(task: PlannedTask, number: int, shards: int) -> int:
    """A unique key has its shard. Most other tasks take turns, so that limits span shards."""
    if "unique" in task.options:
        return crc32(unique_digest(task.name, task.options["unique"]).encode()) % shards
    if any(limiter.startswith("rate:") for limiter in task.options.get("limits", ())):
        return LIMITS_SHARD  # only there a task's event has the moment at which it was counted
    if any(map(is_ordered, task.options.get("limits", ()))):
        return LIMITS_SHARD
    return number % shards


def _enqueue(client: Client, items: list[Item]) -> list[Handle]:
    """Uses the call for one task or the call for many."""
    if len(items) != 1:
        return client.tasks.enqueue_many(items)
    name, args, options = items[0]
    return [client.tasks.enqueue(name, args, **options)]


if __name__ == "__main__":
    Producer(ProducerOptions.from_text(sys.argv[1])).run()
