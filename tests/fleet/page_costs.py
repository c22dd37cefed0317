"""Measures what each call of an operation costs Redis, in commands and in bytes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, NamedTuple

from coordq.engine.call import Call, next_page
from coordq.engine.schema import read_info
from coordq.engine.sync_engine import Engine


class Cost(NamedTuple):
    """The result of an operation, and the most that one of its calls took."""

    result: Any
    calls: int
    commands: int
    sent_bytes: int


def _totals(engine: Engine) -> tuple[int, int]:
    facts = read_info(engine.execute(0, "INFO", "stats"))
    return int(facts["total_commands_processed"]), int(facts["total_net_output_bytes"])


def measure(engine: Engine, call: Call[Any]) -> Cost:
    """Runs a call page by page."""
    page: Call[Any] = replace(call, read=list, paged=False, raw=True)
    calls = commands = sent_bytes = 0
    while True:
        before = _totals(engine)
        reply = engine.run(page)
        after = _totals(engine)
        calls += 1
        commands = max(commands, after[0] - before[0])
        sent_bytes = max(sent_bytes, after[1] - before[1])
        if not (call.paged and reply[0]):
            return Cost(call.parse(reply), calls, commands, sent_bytes)
        page = next_page(call, reply)
