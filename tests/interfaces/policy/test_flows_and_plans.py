"""What the policy checks in flows, in the items of plans, and in names that agents share."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from typing import Any

import pytest

from coordq import Agent, Flow, connect, connect_async, errors, new_id
from coordq.coordination.plans.crdt.replica import Replica
from coordq.coordination.plans.plan_view import PlanView
from coordq.engine import keys
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.flows import get_task_or_flow
from coordq.interfaces.policy.plans import check_start, update_plan
from coordq.interfaces.policy.routing import check_choice
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import run_burst
from coordq.work.flows.status.view import GONE, FlowView
from coordq.work.tasks.catalog.declared_options import Declaration
from coordq.work.tasks.options.builtin_names import DJANGO_TASK

pytestmark = pytest.mark.integration

ADMIN = Caller("admin", can_write=True)
ACME = Caller("acme", can_write=True, tenant="acme")
NARROW = Caller("narrow", can_write=True, tasks=["scan", "ask*"])
DENIED = "permission-denied"
TOO_LARGE = "payload-too-large"

clerk = Agent("clerk", role="clerk")
terminal = Agent("terminal", role="shell")


@clerk.task
async def scan(text: Any = None) -> None: ...


@clerk.task(queue="bank", result_ttl=60)
async def pay(cents: int) -> None: ...


@clerk.task
async def build() -> None: ...


@terminal.task(name="build")
async def build_in_a_shell() -> None: ...


@pytest.fixture(scope="module")
def url(redis_url: str) -> str:
    """One namespace for all tests, with the tasks of a worker and three outside agents."""
    url = f"{redis_url}?ns=policy-{new_id()}"
    with connect(url) as client:
        run_burst(client, terminal)
        run_burst(client, clerk)
        client.agents.register("asker", role="writer", tasks=["ask-why"], ttl=600)
        client.agents.register("ask-me", role="coder", capabilities=["python"], ttl=600)
        client.agents.register("ask-later", role="absent")
        client.agents.unregister("ask-later")
    return url


async def code(action: Awaitable[object]) -> str:
    """The code of the error that an action raises, or "" for none."""
    try:
        await action
    except errors.CoordqError as error:
        return error.code
    return ""


def plan_with(**items: Any) -> PlanView:
    plan = PlanView(Replica(me="test", peer=1, now_ms=lambda: 0))
    plan.update(items)
    return plan


async def test_a_call_is_checked_for_its_name_arguments_and_dependencies(url: str) -> None:
    """A name that nobody declares is accepted only if an outside agent can be meant."""
    unknown = new_id()
    cases: list[tuple[Caller, str, dict[str, Any], dict[str, Any], str]] = [
        (ADMIN, "pay", {"cents": "many"}, {}, "invalid-arguments"),
        (ADMIN, "scan", {"text": {"k" * 100_000: [0] * 1000}}, {}, TOO_LARGE),
        (ADMIN, "scan", {}, {"depends_on": unknown}, ""),
        (ADMIN, "scan", {}, {"depends_on": [unknown] * 1000}, ""),
        (ADMIN, "scan", {}, {"depends_on": [unknown] * 1001}, "invalid-option"),
        (ADMIN, "scan", {}, {"depends_on": {unknown: 1}}, "invalid-option"),
        (ACME, "scan", {}, {"depends_on": unknown}, "task-not-found"),
        (ACME, "scan", {}, {"depends_on": "no id"}, "task-not-found"),
        (ACME, "scan", {}, {"role": "made-up"}, DENIED),
        (ADMIN, "scan", {}, {"role": "shell"}, DENIED),
        (ADMIN, "scan", {}, {"capabilities": ["shell"]}, ""),
        (ADMIN, "build", {}, {}, DENIED),
        (ADMIN, "build", {}, {"role": "clerk"}, ""),
        (ADMIN, "rq.job", {}, {"role": "new"}, "unknown-task"),
        (ADMIN, "other", {}, {"role": DJANGO_TASK}, "unknown-task"),
        (NARROW, "ask-why", {}, {}, ""),
        (NARROW, "ask-me", {}, {}, ""),
        (NARROW, "asker", {}, {}, "unknown-task"),
        (NARROW, "ask-later", {}, {}, "unknown-task"),
        (NARROW, "ask-how", {}, {"capabilities": ["python"]}, ""),
        (NARROW, "ask-how", {}, {"capabilities": ["rust"]}, "unknown-task"),
        (NARROW, "ask-how", {}, {"role": "coder"}, ""),
        (NARROW, "ask-how", {}, {"role": "writer"}, "unknown-task"),
    ]
    async with connect_async(url) as client:
        for caller, name, args, options, expected in cases:
            policy = CallerPolicy(client, caller, serves_outside_agents=True)
            assert await code(policy.prepare(name, args, options)) == expected, (name, options)
        assert not policy.can_exist(new_id(1))  # the namespace has one shard


async def test_a_suggestion_names_only_tasks_that_the_caller_may_use(url: str) -> None:
    """The others must look as if they did not exist."""
    async with connect_async(url) as client:
        with pytest.raises(errors.NotFound, match=r"mean 'pay'\?$"):
            await CallerPolicy(client, ADMIN).prepare("payy", {})
        with pytest.raises(errors.Refused, match=r"'payy'\. To allow"):
            await CallerPolicy(client, NARROW).prepare("payy", {})
        with pytest.raises(errors.Refused, match="mean 'scan'"):
            await CallerPolicy(client, NARROW).prepare("scann", {})
        with pytest.raises(errors.NotFound, match="for an outside agent"):
            await CallerPolicy(client, ADMIN, serves_outside_agents=True).prepare("payy", {})


@pytest.mark.quick
def test_a_call_cannot_pick_the_options_of_one_agent_and_run_on_a_stricter_one() -> None:
    """It would spend more than that agent's task declares."""

    def is_refused(first: dict[str, Any], second: dict[str, Any], **options: Any) -> bool:
        declarations = [
            Declaration("1", "first", "senior", (), first, is_live=True, started_ms=0),
            Declaration("2", "second", "junior", (), second, is_live=True, started_ms=0),
        ]
        try:
            check_choice("research", declarations, options)
        except errors.Refused:
            return True
        return False

    cheap = {"queue": "cheap"}
    for option, value in {"budget": 5, "limits": ["gpu"], "cost": 2}.items():
        assert is_refused({option: value}, cheap, **cheap)
    assert is_refused({"budget": 5}, cheap | {"budget": 6}, **cheap)
    assert not is_refused({"budget": 5}, cheap | {"budget": 5}, **cheap)
    assert not is_refused({"timeout": 5}, cheap | {"budget": 5}, **cheap)
    assert not is_refused({"budget": 5}, cheap, **cheap, role="junior")
    assert not is_refused({"budget": 5}, cheap | {"role": "junior"}, **cheap)
    assert not is_refused({}, {"budget": 5})


@pytest.mark.parametrize(("tasks", "expected"), [([], []), (["scan"], ["acme", "narrow"])], ids=str)
async def test_waits_count_only_in_a_flow_without_other_tasks(
    url: str, tasks: list[str], expected: list[str]
) -> None:
    """No token lists them, and a flow of waits alone must not be everybody's."""
    flow = Flow("f")
    flow.timer(9)
    for name in tasks:
        flow.task(name, tenant="acme")
    async with connect_async(url) as client:
        flow_id = (await client.flows.run(flow)).id
        readers = [
            caller.name
            for caller in (ADMIN, ACME, NARROW, replace(ACME, name="rival", tenant="rival"))
            if not await code(get_task_or_flow(CallerPolicy(client, caller), flow_id))
        ]

    assert readers == ["admin", *expected]


async def test_a_flow_stays_visible_to_its_tenant_when_a_node_is_gone(url: str) -> None:
    """Such a node no longer says whose it was."""
    started = Flow("f", tenant="acme")
    for key in "ab":
        started.task("scan", key=key)
    async with connect_async(url) as client:
        policy = CallerPolicy(client, ACME)
        flow_id = (await client.flows.run(started)).id
        node, _ = (await client.flows.get(flow_id, nodes=True)).nodes
        await client.engine.execute(0, "DEL", keys.task(keys.root(client.namespace, 0), node.id))

        flow = await get_task_or_flow(policy, flow_id)

    assert isinstance(flow, FlowView)
    assert flow.nodes[0].state == GONE


@pytest.mark.quick
async def test_an_edit_is_checked_as_its_item_would_be_afterwards(url: str) -> None:
    """A program with access to Redis may start the item later, without the policy."""
    cases: list[tuple[str, dict[str, Any] | None, str]] = [
        ("new", {"title": "x"}, ""),
        ("own", None, ""),
        ("new", {"task": "scan"}, ""),
        ("new", {"task": "pay", "args": {"cents": 1}}, DENIED),
        ("new", {"options": {"priority": "high"}}, ""),
        ("new", {"options": {"budget": 1}}, DENIED),
        ("own", {"options": {"budget": 1}}, ""),
        ("own", {"args": {"unknown": 1}}, "invalid-arguments"),
        ("own", {"task_id": None}, ""),
        ("own", {"task_id": new_id()}, DENIED),
        ("foreign", {"status": "todo"}, DENIED),
        ("foreign", None, DENIED),
    ]
    async with connect_async(url) as client:
        for name, fields, expected in cases:
            policy = CallerPolicy(client, NARROW)
            plan = plan_with(own={"task": "scan"}, foreign={"task": "pay", "args": {"cents": 1}})
            assert await code(update_plan(policy, plan, {name: fields})) == expected, (name, fields)
        stale = plan_with(a={"task": "scan", "args": {"unknown": 1}})
        assert await code(update_plan(policy, stale, {"a": {"title": "Only the title"}})) == ""


async def test_a_claim_that_arrives_during_a_check_is_checked_too(url: str) -> None:
    """Without the claim, the edit would reopen only the first item."""
    plan = plan_with(
        first={"task": "scan", "status": "done"},
        between={"task": "pay", "args": {"cents": 1}, "after": ["first"], "status": "done"},
        review={"after": ["between"]},
    )
    async with connect_async(url) as client:
        edit = update_plan(CallerPolicy(client, NARROW), plan, {"first": {"status": "todo"}})
        answer = asyncio.create_task(code(edit))
        await asyncio.sleep(0)  # The check now waits for the catalog.
        plan["review"].update(status="running", assignee=plan._replica.me)

        assert await answer == DENIED


async def test_the_result_of_an_item_is_kept_long_unless_somebody_has_chosen(url: str) -> None:
    """A plan takes longer than the day for which the server keeps other results."""
    plan = plan_with(
        default={"task": "scan"},
        given={"task": "scan", "options": {"result_ttl": 5}},
        declared={"task": "pay", "args": {"cents": 1}},
    )
    async with connect_async(url) as client:
        policy = CallerPolicy(client, ADMIN)
        options = [await check_start(policy, plan[name].to_dict()) for name in plan.ids()]

    assert [one.get("result_ttl") for one in options] == [None, 5, None]
