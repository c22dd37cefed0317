"""The stream of a job, under the rights of its tasks."""

from __future__ import annotations

from typing import Any

import pytest

import coordq
from coordq import Agent, Context
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import InProcessWorker
from tests.interfaces.http.api_setup import CALLERS, bearer, problem, read_events, served

pytestmark = pytest.mark.integration

team = Agent("team")


@team.task
async def lead(ctx: Context) -> str:
    await ctx.emit("hello")
    await ctx.wait_for(await ctx.spawn("helper"))
    await ctx.wait_for(await ctx.spawn("hidden"))
    with pytest.raises(coordq.errors.AskFailed):
        await ctx.ask("team", "why?")
    return "done"


@team.task
async def helper(ctx: Context) -> None:
    await ctx.emit("public")


@team.task
async def hidden(ctx: Context) -> None:
    await ctx.emit("private")


@team.on(max_deliveries=1)
async def answer() -> None:
    raise OSError("db.internal is down")


async def test_a_caller_gets_only_the_items_that_it_may_read(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, rights in {
        "tenant": {"tenant": "acme"},
        "listed": {"tasks": ["lead", "helper"]},
        "member": {"tasks": ["helper"]},
        "other": {"tenant": "other"},
    }.items():
        monkeypatch.setitem(CALLERS, name, Caller(name, can_write=False, **rights))
    async with served(url) as (http, client), InProcessWorker(client, team):
        handle = await client.tasks.enqueue("lead", tenant="acme")

        async def get(caller: str, task_id: str = handle.id, after: str = "") -> Any:
            headers = bearer(caller) | {"Last-Event-ID": after}
            return await http.get(f"/tasks/{task_id}/stream?job=true", headers=headers)

        whole = await get("tenant")
        events = list(read_events(whole.iter_lines()))
        resumed = list(read_events((await get("reader", after=events[2][2])).iter_lines()))
        listed = list(read_events((await get("listed")).iter_lines()))
        helper_id = events[1][1]["task_id"]
        refusals = [await get("other"), await get("member"), await get("member", helper_id)]
        wrong = await http.get(f"/tasks/{handle.id}/stream?job=maybe")

    kinds = ["chunk", "start", "chunk", "start", "chunk", "message", "message", "end"]
    assert [kind for kind, _, _ in events] == kinds
    assert (events[5][1]["agent"], events[5][1]["body"]) == ("team", "why?")
    assert events[-1][1]["result"] == "done"
    assert "db.internal" not in whole.text
    assert [one[:2] for one in resumed] == [one[:2] for one in events[3:]]
    assert [one[:2] for one in listed] == [one[:2] for one in (*events[:3], events[-1])]
    assert {problem(one) for one in refusals} == {(404, "task-not-found")}
    assert handle.id not in refusals[-1].text
    assert problem(wrong) == (400, "invalid-input")
