"""Handlers that create a sandbox and delete it. Their steps write what they do into a file."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

import coordq

agent = coordq.Agent("sandboxes")
LATE = coordq.Backoff.fixed(3600)
AT_ONCE = coordq.Backoff.fixed(0)


def note(log: str, what: str) -> None:
    with Path(log).open("a") as file:
        file.write(f"{what}\n")


def notes(log: str) -> list[str]:
    return Path(log).read_text().splitlines()


def work(ctx: coordq.Context[Any], log: str, how: str) -> None:
    note(log, "work")
    if how == "retry":
        raise OSError("try later")
    if how == "blocked":
        time.sleep(3600)
    while how == "step" and not ctx.cancelled:
        time.sleep(0.01)


def delete(ctx: coordq.Context[Any], log: str, failures: int) -> None:
    ctx.raise_if_cancelled()
    if ctx.attempt <= failures:
        raise OSError("try again")
    note(log, "delete")


async def in_coroutine(ctx: coordq.Context, log: str, how: str, failures: int = 0) -> None:
    await ctx.step("create", note, log, "create")
    try:
        await ctx.step.options(backoff=LATE)("work", work, ctx, log, how)
        if how == "wait":
            await ctx.wait_signal("never")
    finally:
        await ctx.step.options(backoff=AT_ONCE, cleanup=True)("delete", delete, ctx, log, failures)
    await ctx.step("publish", note, log, "publish")


def in_thread(ctx: coordq.SyncContext, log: str, how: str, failures: int = 0) -> None:
    ctx.step("create", note, log, "create")
    try:
        ctx.step.options(backoff=LATE)("work", work, ctx, log, how)
        if how == "wait":
            ctx.wait_signal("never")
    finally:
        ctx.step.options(backoff=AT_ONCE, cleanup=True)("delete", delete, ctx, log, failures)
    ctx.step("publish", note, log, "publish")


agent.task(name="async")(in_coroutine)
agent.task(name="sync")(in_thread)
agent.task(name="isolated-async", isolation="process")(in_coroutine)
agent.task(name="isolated-sync", isolation="process")(in_thread)


@agent.task(name="except")
async def with_except(ctx: coordq.Context, log: str, how: str) -> None:
    async def clean_up() -> None:
        await ctx.step("delete", delete, ctx, log, 0)

    await ctx.step("create", note, log, "create")
    try:
        await ctx.step.options(backoff=LATE)("work", work, ctx, log, how)
        await ctx.wait_signal("never")
    except asyncio.CancelledError:
        await asyncio.shield(clean_up())
    await ctx.step("publish", note, log, "publish")


@agent.task
async def branches(ctx: coordq.Context, log: str, how: str) -> None:
    async def branch(number: int) -> None:
        await ctx.step(f"create {number}", note, log, "create")
        try:
            await ctx.step.options(backoff=LATE)(f"work {number}", work, ctx, log, how)
        finally:
            await ctx.step.options(cleanup=True)(f"stop {number}", asyncio.sleep, 0.02 * number)
            await ctx.step.options(cleanup=True)(f"delete {number}", note, log, "delete")

    await asyncio.gather(*map(branch, range(3)))


@agent.task
async def nested(ctx: coordq.Context, log: str, how: str) -> None:
    await ctx.step("outer", in_coroutine, ctx, log, how)


@agent.task
async def slow_delete(ctx: coordq.Context, log: str, wait: bool) -> None:  # noqa: FBT001
    async def hang_at_first() -> None:
        note(log, "delete")
        if len(notes(log)) == 1:
            await asyncio.Event().wait()

    try:
        if wait:
            await ctx.wait_signal("never")
    finally:
        await ctx.step("delete", hang_at_first)
