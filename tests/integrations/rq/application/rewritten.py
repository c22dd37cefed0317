"""An application whose functions have become tasks, but for a few."""

from __future__ import annotations

from datetime import date
from pathlib import Path
from typing import Any

from coordq import Agent, Context

agent = Agent("rewritten")


@agent.task(name="calendar.weekday", queue="new", priority="high", max_attempts=4)
def weekday(ctx: Context, day: date, offset: int = 0) -> str:
    return f"{ctx.headers['rq-job-id']} {day.weekday() + offset}"


def echo(value: Any, other: Any = None) -> Any:
    return value if other is None else other


def many(*values: int) -> int:
    return sum(values)


class TouchedWhenUnpickled:
    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return Path.touch, (self.path,)
