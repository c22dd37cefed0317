"""Random handlers that use everything a journal stores, and a record of what their runs saw.

A program is a tree of statements. Each statement has a *site*, its path in the tree, and the seed
decides what stands there. So a handler is deterministic, but its steps are not: each result is
unique, some steps fail in their first calls, and parallel ones take a random time.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from coordq import Agent, Backoff, Context, RateLimited, SyncContext
from coordq.errors import ApprovalRejected, TaskFailed, WaitExpired

SECTIONS = 3
DEPTH_MAX = 2
agent = Agent("generated")


class Declined(Exception):
    """The error of a step, which handlers catch."""


class World:
    """The services that one program calls, and what its runs have seen."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.calls: Counter[str] = Counter()
        self.ended: set[str] = set()
        """The sites whose outcome a handler has had."""
        self.seen: dict[str, list[Any]] = defaultdict(list)
        """For each section and each outer step: the longest sequence of outcomes of any run."""
        self.chunks: set[str] = set()
        """What the output must consist of in the end."""
        self.statements: set[str] = set()
        self.violations: list[str] = []

    def dice(self, about: object) -> random.Random:
        """Returns random numbers that are the same in each run."""
        return random.Random(f"{self.seed} {about}")

    def call(self, site: str, failures: int = 0) -> str:
        """Returns a value that no other call returns, or fails in the first calls."""
        if site in self.ended:
            self.violations.append(f"{site} was called again")
        self.calls[site] += 1
        value = f"{site} call {self.calls[site]}"
        if self.calls[site] <= failures:
            raise Declined(value)
        return value


worlds: dict[int, World] = {}


class Block:
    """Runs the statements of a section or of an outer step. A sync handler never has to wait."""

    def __init__(self, ctx: Any, world: World, name: str, *, is_sync: bool, in_step: bool) -> None:
        self.ctx = ctx
        self.world = world
        self.is_sync = is_sync
        self.in_step = in_step
        self.name = name
        self.position = 0

    def saw(self, site: str, value: Any) -> Any:
        """Compares an outcome with the one that earlier runs had at this position."""
        earlier = self.world.seen[self.name]
        if self.position == len(earlier):
            earlier.append((site, value))
        elif earlier[self.position] != (site, value):
            self.world.violations.append(f"saw {site, value} after {earlier[self.position]}")
        self.position += 1
        self.world.ended.add(site)
        return value

    async def use(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Calls a method of the context."""
        result = method(*args, **options)
        return result if self.is_sync else await result

    async def run_step(self, site: str, body: Callable[[], Any], **options: Any) -> Any:
        """Runs an async function as a step. Steps in sequence share their key."""
        key = site if "|" in site else self.name
        function = (lambda: run_to_end(body())) if self.is_sync else body
        value = await self.use(self.ctx.step.options(**options), key, function)
        if not value.startswith(f"{site} "):
            self.world.violations.append(f"{site} got {value}")
        return self.saw(site, value)

    async def run(self, site: str, depth: int) -> None:
        """Runs a few statements. A `|` in the site marks a branch."""
        kinds = ["step", "retried", "limited", "stream"]
        if depth < DEPTH_MAX:
            kinds += ["fallback", "fallback", "nested", "clean_up"]
        if depth < DEPTH_MAX and not self.is_sync:
            kinds += ["gather", "race", "as_completed", "timeout"]
        if not self.in_step:
            kinds += ["child", "sleep"]
        if not self.in_step and "|" not in site:
            kinds += ["approval", "first", "chunk"]
        dice = self.world.dice(site)
        for number, kind in enumerate(dice.choices(kinds, k=dice.randint(1, 3 - depth))):
            self.world.statements.add(kind)
            await getattr(self, f"_{kind}")(f"{site}.{number}", depth + 1)

    async def _step(self, site: str, _depth: int = 0, failures: int = 0, **options: Any) -> Any:
        async def body() -> str:
            if "|" in site:
                await asyncio.sleep(random.random() / 100)
            return self.world.call(site, failures)

        return await self.run_step(site, body, **options)

    async def _retried(self, site: str, _depth: int) -> None:
        await self._step(site, failures=2)

    async def _limited(self, site: str, _depth: int) -> None:
        async def body() -> str:
            try:
                return self.world.call(site, failures=1)
            except Declined:
                raise RateLimited(0) from None

        await self.run_step(site, body, max_attempts=1)

    async def _stream(self, site: str, _depth: int) -> None:
        async def body() -> str:
            await self.use(self.ctx.emit, f"{site} call {self.world.calls[site] + 1}")
            return self.world.call(site, failures=1)

        self.world.chunks.add(await self.run_step(site, body))

    async def _chunk(self, site: str, _depth: int) -> None:
        await self.use(self.ctx.emit, site)
        self.world.chunks.add(site)

    async def _fallback(self, site: str, depth: int) -> None:
        attempts = self.world.dice(site).randint(1, 2)
        try:
            await self._step(site, failures=attempts, max_attempts=attempts)
        except Declined as error:
            self.saw(site, str(error))
            await self.run(site, depth)

    async def _clean_up(self, site: str, depth: int) -> None:
        try:
            await self.run(site, depth)
            await self._step(f"{site}.last")
        finally:
            await self._step(site)
            if f"{site}.last" not in self.world.ended:
                self.world.violations.append(f"{site} cleaned up too early")

    async def _nested(self, site: str, depth: int) -> None:
        async def body() -> str:
            inner = Block(self.ctx, self.world, site, is_sync=self.is_sync, in_step=True)
            await inner.run(site, depth)
            return self.world.call(site, failures=self.world.seed % 2)

        await self.run_step(site, body)

    async def _gather(self, site: str, depth: int) -> None:
        branches = [self.run(f"{site}|{branch}", depth) for branch in "ab"]
        if self.world.dice(site).random() < 0.5:
            await asyncio.gather(*branches)
            return
        async with asyncio.TaskGroup() as group:
            for branch in branches:
                group.create_task(branch)

    async def _race(self, site: str, _depth: int) -> None:
        tasks = [asyncio.create_task(self._step(f"{site}|{branch}")) for branch in "abc"]
        done, losers = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for loser in losers:
            loser.cancel()
        self.saw(site, sorted(task.result() for task in done))

    async def _as_completed(self, site: str, _depth: int) -> None:
        tasks = [asyncio.create_task(self._step(f"{site}|{branch}")) for branch in "abc"]
        self.saw(site, [await task for task in asyncio.as_completed(tasks)])

    async def _timeout(self, site: str, _depth: int) -> None:
        async def hang() -> None:
            self.world.call(site)
            await asyncio.Event().wait()

        with suppress(TimeoutError):
            async with asyncio.timeout(0.01):
                await self.run_step(site, hang)
        await self._step(f"{site}.instead")
        self.world.ended.add(site)

    async def _child(self, site: str, _depth: int) -> None:
        args = {"seed": self.world.seed, "site": site}
        task_id = self.saw(f"{site}.id", await self.use(self.ctx.spawn, child, args, key=site))
        try:
            self.saw(site, await self.use(self.ctx.wait_for, task_id))
        except TaskFailed as error:
            self.saw(site, str(error))

    async def _sleep(self, site: str, _depth: int) -> None:
        self.saw(site, await self.use(self.ctx.sleep, 0.001, key=site))

    async def _approval(self, site: str, _depth: int) -> None:
        try:
            self.saw(site, await self.use(self.ctx.wait_approval, self.name, proposal=site))
        except ApprovalRejected as error:
            self.saw(site, str(error))

    async def _first(self, site: str, _depth: int) -> None:
        args = {"seed": self.world.seed, "site": f"{site}.child"}
        task_id = await self.use(self.ctx.spawn, child, args, key=site, delay=0.01)
        choices = {"tasks": [task_id], "approvals": [site], "signals": ["never"]}
        timeout = random.random() / 20
        try:
            self.saw(site, await self.use(self.ctx.wait_first, **choices, timeout=timeout))
        except (ApprovalRejected, TaskFailed, WaitExpired) as error:
            self.saw(site, str(error))


def run_to_end(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Runs a coroutine that never waits, without an event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("it has waited")


async def run_sections(ctx: Any, seed: int, *, is_sync: bool) -> None:
    """Runs a program. Every second one skips its finished sections by a checkpoint."""
    world = worlds[seed]
    uses_checkpoints = seed % 2 == 0
    first = (ctx.state or 0) if uses_checkpoints else 0
    for section in range(first, SECTIONS):
        block = Block(ctx, world, f"s{section}", is_sync=is_sync, in_step=False)
        await block.run(block.name, 0)
        world.call(f"after {section}", failures=1)  # the task is retried, and replays the section
        if uses_checkpoints:
            await block.use(ctx.checkpoint, section + 1)


@agent.task(backoff=Backoff.fixed(0), max_attempts=SECTIONS + 1)
async def async_program(ctx: Context, seed: int) -> None:
    """Runs a program as an async handler."""
    await run_sections(ctx, seed, is_sync=False)


@agent.task(backoff=Backoff.fixed(0), max_attempts=SECTIONS + 1)
def sync_program(ctx: SyncContext, seed: int) -> None:
    """Runs a program as a sync handler."""
    run_to_end(run_sections(ctx, seed, is_sync=True))


@agent.task(max_attempts=1)
async def child(seed: int, site: str) -> str:
    """Succeeds or fails, and must run only once."""
    world = worlds[seed]
    try:
        return world.call(site, failures=world.dice(site).randint(0, 1))
    finally:
        world.ended.add(site)
