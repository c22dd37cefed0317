# Generated from ../streams.py by scripts/generate: do not edit.
"""The output streams that one client reads."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from functools import partial
from typing import Final

from coordq.base import inline
from coordq.base.clock import monotonic
from coordq.base.handler_state import FOLLOWING
from coordq.engine.loop_local import LoopLocal
from coordq.engine.sync_engine import Engine
from coordq.engine.sync_loop_runner import LoopRunner
from coordq.work.journal.output.model import OutputItem
from coordq.work.journal.output.reader import OutputReader
from coordq.work.journal.output.watcher import OutputWatcher
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.results._sync.handler_waits import check_may_block, new_cycle_detector
from coordq.work.tasks.results.completion import TASKS

ENDED_READ_S: Final = 1.0
"""The timeout for each read that a stream makes after its overall timeout has passed.

Such reads happen if the task has already ended. The stream then delivers the remaining output
instead of raising WaitTimeout.
"""
INLINE_READ_S: Final = 0.05
"""How long a read waits for output in a test that uses an InlineRunner.

The wait is short, because that runner runs tasks between the reads.
"""


class OutputStreams:
    """Runs a client's `tasks.stream` readers on an event loop, sharing Redis connections."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._runner = LoopRunner()
        make = partial(OutputWatcher, engine.address, engine.redis_timeout_s, engine.loss_detector)
        self.watchers = [LoopLocal(partial(make, shard)) for shard in range(engine.shards)]

    def read(self, reader: OutputReader, timeout: float | None) -> Iterator[OutputItem]:
        """Yields the items of a reader that uses these `watchers`."""
        task_id = reader.root
        check_may_block(self._engine, "task", task_id)
        began = monotonic()
        recorder = new_cycle_detector(self._engine, FOLLOWING)
        while True:
            left_s = None if timeout is None else began + timeout - monotonic()
            if left_s is not None and left_s <= 0:
                if not reader.reads_one_task or not self._has_ended(task_id):
                    raise TASKS.too_late(task_id, timeout or 0)
                left_s = ENDED_READ_S
            if recorder is not None:
                recorder.record(task_id)
                left_s = recorder.block_s(math.inf if left_s is None else left_s)
            if inline.runner is not None:
                inline.runner.between_reads(self._engine, task_id)
                left_s = INLINE_READ_S
            for item in self._runner.run(partial(reader.read, left_s)):
                yield item
                if item.kind == "end":
                    return

    def _has_ended(self, task_id: str) -> bool:
        view = self._engine.run(get_task(task_id))
        return view.task.state.ended

    def close(self) -> None:
        """Closes the connections. Active readers get ClientClosed."""
        self._runner.close(lambda: asyncio.gather(*(watcher.close() for watcher in self.watchers)))
