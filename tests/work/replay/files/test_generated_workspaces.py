"""Generated handlers see the same files through retries and waits as they do without coordq.

A program is a list of shell commands, reads, waits and steps, which may be nested or parallel.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from coordq import Context
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.journal.workspaces.folder import Folder
from tests.forms import by_form
from tests.work.replay.files.support import Tasks, sh, tree

pytestmark = pytest.mark.integration

PATHS = ["a", "b", "d", "d/a", "d/e", "d/e/b"]
COMMANDS = [
    *["echo {text} >> {first}", "mkdir -p {first}", "rm -r {first}"] * 2,
    "echo {text} > {first}",
    "mv {first} {second}",
    "chmod 750 {first}",
    "ln -s b {first}",
]


@dataclass
class Action:
    kind: str
    key: str
    command: str = ""
    ending: str = "returns"
    inner: list[list[Action]] = field(default_factory=list)
    """The body of a step, or the branches that run in parallel."""


def generate(
    rng: random.Random, keys: Iterator[int], depth: int = 0, *, may_retry: bool = True
) -> list[Action]:
    """Returns a program. Parallel steps are never retried, since that is not exact."""
    weights = {"change": 8, "read": 2, "step": 5 * (depth < 3)}
    weights |= {} if depth else {"wait": 1, "parallel": 1}
    program = []
    for kind in rng.choices(list(weights), list(weights.values()), k=3 if depth else 12):
        action = Action(kind, str(next(keys)))
        if kind == "change":
            first, second = rng.sample(PATHS, 2)
            action.command = rng.choice(COMMANDS).format(
                text=action.key, first=first, second=second
            )
        elif kind == "step":
            (action.ending,) = rng.choices(["returns", "raises", "retries"], [8, 1, may_retry])
            action.inner = [generate(rng, keys, depth + 1, may_retry=may_retry)]
        elif kind == "parallel":
            action.inner = [generate(rng, keys, 1, may_retry=False) for _ in range(2)]
        program.append(action)
    return program


@dataclass
class Interpreter:
    """Runs a program, and notes what each of its reads has seen in any run."""

    ctx: Context | None
    seen: set[tuple[str, str]]

    async def run(self, program: list[Action], folder: Path) -> None:
        for action in program:
            if action.kind == "change":
                sh(folder, f"({action.command}) 2> /dev/null || true")
            elif action.kind == "read":
                files = {path: (mode, content) for path, (mode, _, content) in tree(folder).items()}
                self.seen.add((action.key, str(sorted(files.items()))))
            elif action.kind == "step":
                with contextlib.suppress(ValueError):
                    await self._step(action, folder)
            elif action.kind == "parallel":
                sh(folder, "mkdir -p left right")
                await asyncio.gather(
                    *map(self.run, action.inner, [folder / "left", folder / "right"], strict=False)
                )
            elif self.ctx:
                await self.ctx.sleep(0.001, key=action.key)

    async def _step(self, action: Action, folder: Path) -> None:
        async def body() -> None:
            await self.run(action.inner[0], folder)
            if action.ending == "retries" and self.ctx and self.ctx.attempt == 1:
                sh(folder, "touch garbage")
                raise ConnectionError
            if action.ending == "raises":
                raise ValueError

        step = self.ctx.step.options(no_retry_on=ValueError) if self.ctx else None
        await (step(action.key, body) if step else body())


def is_exact(tasks: Tasks, seed: int) -> bool:
    program = generate(random.Random(seed), itertools.count())
    program += [Action("wait", "last"), Action("read", "end")]
    expected: set[tuple[str, str]] = set()
    seen: set[tuple[str, str]] = set()
    plain = Path(f"plain {seed}")
    plain.mkdir()
    asyncio.run(Interpreter(None, expected).run(program, plain))

    async def handler(ctx: Context) -> None:
        async with ctx.workspace() as folder:
            await Interpreter(ctx, seen).run(program, folder)

    return tasks.start(handler).state == "succeeded" and seen == expected


@pytest.mark.has_long_form
def test_generated_handlers_see_the_files_of_a_plain_run(tasks: Tasks) -> None:
    seeds = range(by_form(short=8, long=300))

    assert [seed for seed in seeds if not is_exact(tasks, seed)] == []


def without_predecessors(journal: ParsedJournal, ids: Any, applied: Any) -> list[Any]:
    return [journal.change_sets[one][1] for one in ids if one not in applied]


@pytest.mark.long
@pytest.mark.parametrize(
    "bug",
    [
        (ParsedJournal, "change_sets_for", without_predecessors),
        (Folder, "mark_changed", lambda _: None),
    ],
    ids=["nested steps are skipped", "no scan before a step"],
)
def test_the_comparison_finds_planted_bugs(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch, bug: tuple[type, str, Any]
) -> None:
    monkeypatch.setattr(*bug)

    assert not all(is_exact(tasks, seed) for seed in range(300))
