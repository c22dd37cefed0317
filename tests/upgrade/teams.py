"""The calls of an order, made by several agents, for `test_under_load.py`.

Workers of the last release import this file, so it may only use what that release has.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from provider_calls import CALLS, ask, prompt_for

import coordq

BEFORE_APPROVAL: Final = CALLS[: CALLS.index("refund")]
AFTER_APPROVAL: Final = CALLS[CALLS.index("refund") :]
TIMEOUT_S: Final = 600

lead = coordq.Agent("lead", task_defaults={"max_attempts": 1, "result_ttl": "1h"})
ann = coordq.Agent("ann")
bob = coordq.Agent("bob")


@lead.task
def make_call(order: str, call: str) -> str:
    ask(call, prompt_for(order))
    return call


@ann.on(kind="ask")
def answer(order: str, call: str) -> str:
    return make_call(order, call)


def take_turn(ctx: coordq.SyncContext, order: str, call: str, *, other: str) -> None:
    """Makes a call, and leaves the next one to the other speaker."""
    make_call(order, call)
    if call == BEFORE_APPROVAL[-1]:
        ctx.client.tasks.signal(f"talked.{ctx.session.id}", ttl=TIMEOUT_S)
    else:
        ctx.session.say({"order": order, "call": CALLS[CALLS.index(call) + 1]}, to=[other])


@ann.on(kind="say")
def ann_speaks(ctx: coordq.SyncContext, order: str, call: str) -> None:
    take_turn(ctx, order, call, other="bob")


@bob.on(kind="say")
def bob_speaks(ctx: coordq.SyncContext, order: str, call: str) -> None:
    take_turn(ctx, order, call, other="ann")


@lead.task(name="session")
def hold_session(ctx: coordq.SyncContext, order: str) -> list[str]:
    """Returns the calls that the transcript asks for."""
    sessions = ctx.client.sessions

    def begin() -> str:
        opened = sessions.open(order, participants=["ann", "bob"], agent="lead")
        opened.say({"order": order, "call": CALLS[0]}, to=["ann"])
        return opened.id

    def ask_ann(call: str) -> None:
        session.ask("ann", {"order": order, "call": call}, timeout=TIMEOUT_S)

    def end() -> list[str]:
        session.close("done")
        return [turn.body["call"] for turn in session.transcript() if turn.kind in {"say", "ask"}]

    session = sessions.get(ctx.step("begin", begin), agent="lead")
    ctx.wait_signal(f"talked.{session.id}")
    ctx.wait_approval("refund")
    for call in AFTER_APPROVAL:
        ctx.step(call, ask_ann, call)
    return ctx.step("end", end)


@lead.task(name="plan")
def run_plan(ctx: coordq.SyncContext, order: str) -> list[str]:
    """Runs a chain of items, extends it after the approval, and returns their results."""
    name = f"plan-{ctx.task_id}"

    def add_items(calls: Sequence[str]) -> None:
        with ctx.client.plans.open(name, me="lead") as plan:
            for call in calls:
                number = CALLS.index(call)
                after = [f"call-{number - 1}"] if number else []
                arguments = {"order": order, "call": call}
                plan.add(f"call-{number}", task="make_call", args=arguments, after=after)

    ctx.step("add", add_items, BEFORE_APPROVAL)
    ctx.run_plan(name)
    ctx.wait_approval("refund")
    ctx.step("add", add_items, AFTER_APPROVAL)
    task_ids = ctx.run_plan(name)
    return ctx.wait_for([task_ids[item] for item in sorted(task_ids)])


@lead.task(queue="askers")
def question(ctx: coordq.SyncContext, order: str) -> str:
    """Asks outside a step."""
    ctx.step("before", make_call, order, "model 0")
    found = ctx.ask("ann", {"order": order, "call": "look_up 0"}, timeout=TIMEOUT_S)
    ctx.wait_approval("refund")
    ctx.step("refund", make_call, order, "refund")
    return str(found)
