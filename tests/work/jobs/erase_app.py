"""An application that puts a text into every place where a user's text can go."""

from __future__ import annotations

import threading
from typing import Any

import coordq

LARGE = 1_100_000
released = threading.Event()
seen: list[str] = []


class Hooks(coordq.Middleware):
    def on_end(self, task: coordq.Task) -> None:
        seen.append(f"ended {task.name}")


agent = coordq.Agent("clerk", task_defaults={"max_attempts": 1}, middleware=[Hooks()])
editor = coordq.Agent("editor")


@agent.task(unique="echo:{text}", unique_for="1h", limits=["user:{tenant}:{text}"])
def echo(text: str, padding: str = "") -> str:
    return text + padding


@agent.task(max_attempts=2, backoff=coordq.Backoff.fixed(0.01))
def fail(ctx: coordq.SyncContext, text: str) -> None:
    ctx.checkpoint({"text": text})
    raise ValueError(text * 200)


@agent.task
def plain(text: str) -> str:
    return text


@agent.task
async def wait(ctx: coordq.Context, text: str) -> None:
    try:
        await ctx.step("begin", lambda: text)
        await ctx.wait_signal("first")
        await ctx.wait_approval("go", proposal=text)
    finally:
        await ctx.step("undo", seen.append, f"undone {text}")


@agent.task
async def work(ctx: coordq.Context, text: str) -> str:
    ctx.log(text)
    ctx.spend(1)
    ctx.progress(50, message=text)
    await ctx.emit(text)
    await ctx.step("large", lambda: text + "x" * LARGE)
    async with ctx.workspace() as folder:
        await ctx.step("write", lambda: (folder / "notes.txt").write_text(text))
    return text * 300


@agent.on("news")
async def read_news(body: Any) -> None:
    raise coordq.Reject(f"cannot read {body}")


@agent.on()
async def answer(ctx: coordq.Context, body: Any) -> Any:
    return None if ctx.message.turn else body


@editor.on(durable=True)
async def edit(ctx: coordq.Context, body: str) -> str:
    await ctx.emit(body)
    return await ctx.step("edit", lambda: body)


@agent.task
async def everything(ctx: coordq.Context, text: str, name: str) -> dict[str, str]:
    """Causes all kinds of work. `name` is for the names of plans, which must not have the text."""
    children = [
        await ctx.spawn(work, {"text": text}, key=f"work {text}"),
        await ctx.spawn(echo, {"text": text, "padding": "x" * LARGE}, key="echo"),
    ]
    for child in children:
        await ctx.wait_for(child)
    await ctx.ask("editor", text)
    return await ctx.step("cause", cause, ctx, text, name)


async def cause(ctx: coordq.Context, text: str, name: str) -> dict[str, str]:
    client = ctx.client
    ids = {
        "failed": (await client.tasks.enqueue("fail", {"text": text})).id,
        "waiting": (
            await client.tasks.enqueue("wait", {"text": text}, headers={"h": text}, unique=name)
        ).id,
        "delayed": (await client.tasks.enqueue("plain", {"text": text * 300}, delay="1h")).id,
        "ready": (await client.tasks.enqueue("plain", {"text": text}, queue="unserved")).id,
        "cancelled": (await client.tasks.enqueue("plain", {"text": ""}, delay="1h")).id,
    }
    await client.tasks.cancel(ids["cancelled"], reason=text)
    flow = coordq.Flow(name, description=text)
    first = flow.task("plain", {"text": text}, key=text)
    flow.task("plain", {"text": first}, key="second", queue="unserved")
    ids["flow"] = (await client.flows.run(flow)).id

    await client.bus.publish("news", text)
    await client.bus.publish("archive", text * 500, compress=True)
    await client.bus.send("absent", text)
    await client.bus.ask("clerk", text, timeout=60)
    session = await client.sessions.open(text, participants=["clerk", "absent"], agent="clerk")
    await session.say(text)

    async with await client.plans.open(name, me="clerk") as plan:
        plan.add("own", title=text, args={"text": text})
    async with await client.plans.open("board", me="clerk", create=False) as board:
        board.add(name, title=text, description=text, args={"text": text})
    return ids


@agent.task
async def remember(ctx: coordq.Context, text: str, name: str) -> None:
    """Stores what belongs to a tenant, and not to a job."""
    await ctx.memory.add(f"first {text}")
    await ctx.memory.using("other").add(f"second {text}", scope="agent")
    await ctx.client.schedules.add(name, "plain", {"text": text}, every="1h")


@agent.task
def keep_writing(ctx: coordq.SyncContext, text: str) -> None:
    """Writes until it is cancelled, and once more afterwards."""
    while not ctx.cancelled:
        plain.delay(text)
        released.wait(0.02)
    plain.delay(text)
    ctx.memory.add(f"last words: {text}")


@agent.task
def stubborn(text: str) -> str:
    """Ignores its cancel."""
    seen.append(f"started {text}")
    released.wait(120)
    return text


@agent.on("slow")
def listen_slowly(ctx: coordq.SyncContext, body: Any) -> None:
    seen.append(f"listening {body}")
    released.wait(120)
    ctx.memory.add(f"heard {body}")


@agent.task
def say(ctx: coordq.SyncContext, session: str, text: str) -> None:
    ctx.client.sessions.get(session, agent="guest").say(text)


@agent.task
async def wait_for_other(ctx: coordq.Context, task: str) -> Any:
    result = await ctx.wait_for(task, return_errors=True)
    await ctx.wait_signal("continue")
    return str(result)
