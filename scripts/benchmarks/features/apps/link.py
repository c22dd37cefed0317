"""How the processes of a row talk to the benchmark without Redis, whose work is being measured."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pydantic
import uvloop

_handled: dict[str, Iterator[int]] = {}


class OrderLine(pydantic.BaseModel):
    """About 100 bytes of a structured argument."""

    product: str
    amount: int
    price: float
    note: str


class Order(pydantic.BaseModel):
    """A structured argument."""

    lines: list[OrderLine]


def count(batch: str, size: int) -> None:
    """Counts a task or message, and wakes `Testbed.batch` after the last of its batch."""
    if next(_handled.setdefault(batch, itertools.count(1))) == size:
        Path(os.environ["SIGNALS"]).write_text(f"{batch}\n")


def serve(functions: Mapping[str, Any]) -> None:
    """Runs the async functions that `Service.ask` names."""

    async def answer() -> None:
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *args = json.loads(line)
            await functions[name](*args)
            print("true", flush=True)

    uvloop.run(answer())
