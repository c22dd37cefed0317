"""Requests in which each part is allowed, but that together reach what is not the caller's."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator

import coordq
from coordq.base.wording import closest
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.values.payload import why_not_json
from tests.coordination.memory.work_history_support import record_all
from tests.waiting import wait_until
from workers.shell import shell_agent

for _package in ("a2a", "mcp", "jinja2", "httpx"):
    pytest.importorskip(_package)

from tests.interfaces.policy.test_forbidden_actions import (  # noqa: E402
    DENIED,
    HI,
    SECRET,
    TOO_LARGE,
    GuardedFleet,
)
from tests.interfaces.policy.ways_in import (  # noqa: E402
    COMMANDS,
    WAYS_TO_START,
    NetworkCaller,
    TokenServerProcess,
)

pytestmark = pytest.mark.integration

office = coordq.Agent("office")
intern = coordq.Agent("intern", role="intern")


def look_up(_text: str) -> str:
    raise ConnectionError(SECRET)


@office.task
async def echo(text: Any) -> Any:
    return text


@office.task
async def echo_and_spawn(ctx: coordq.Context) -> None:
    await ctx.spawn(read_key, key="child")


@office.task
async def read_key() -> str:
    return SECRET


@office.task
async def validated(text: Annotated[str, AfterValidator(look_up)]) -> None: ...


@office.task
async def remember(ctx: coordq.Context, text: str) -> list[str]:
    await ctx.memory.add(text, tags=["note"])
    return [entry.content for entry in await ctx.memory.search(tags=["note"])]


@office.task
async def build(text: str) -> None:
    """A shell agent has a task of this name too."""


@office.task(queue="llm", budget=5)
async def research(text: str) -> None: ...


@intern.task(name="research")
async def research_without_budget(text: str) -> None: ...


@pytest.fixture(scope="module")
def fleet(redis_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedFleet]:
    """The declarations of `office` are the current ones. `writer` is an outside agent."""
    url = f"{redis_url}?ns=hostile-{coordq.new_id()}&shards=2"
    with ExitStack() as stack:
        client = stack.enter_context(coordq.connect(url))
        fleet = GuardedFleet(client, {})
        with InProcessWorker(client, intern, shell_agent(["true"], name="build")):
            wait_until(lambda: len(client.catalog.names()) == 2, what="the catalog")
        stack.enter_context(InProcessWorker(client, office))
        wait_until(lambda: client.catalog.list(agent="office"), what="the catalog")
        for name in ("mcp", "http"):
            server = TokenServerProcess(tmp_path_factory.mktemp(name), url, *COMMANDS[name])
            fleet.servers[name] = stack.enter_context(server)
        fleet.caller("writer").mcp("agent_register", tasks=["review"])
        yield fleet


def start(task: str, args: Any = HI, **options: Any) -> Callable[[NetworkCaller], str]:
    return lambda me: WAYS_TO_START["mcp"](me, task, args, options)


LONG_PATHS = {"text": {"k" * 10_000: [0] * 10_000}}
# The caller, a part of the answer, and the attempt.
DETOURS: dict[str, tuple[str, str, Callable[[NetworkCaller], str]]] = {
    "shell with a shared name": ("acme", DENIED, start("build", {"command": ["true"]})),
    "another agent's options": ("acme", "its 'budget'", start("research", queue="default")),
    "undeclared name": ("acme", "unknown-task", start("later", role="new")),
    "limits that come later": (
        "writer",
        "'limits'",
        lambda me: me.plan(task="later", role="new", options={"limits": []}),
    ),
    "job of RQ": ("writer", "unknown-task", start("rq.job", role="new")),
    "made-up queue": ("acme", "'queue'", start("review", queue="new")),
    "queue of plans": ("writer", "'queue'", start("review", queue="plan-items")),
    "long paths": ("acme", TOO_LARGE, lambda me: me.post("/tasks/echo", args=LONG_PATHS)),
    "task ID of an item": ("narrow", DENIED, lambda me: me.plan(task_id=coordq.new_id())),
    "long query": ("acme", "invalid-arguments", lambda me: me.mcp("agent_list", query="e " * 999)),
}


@pytest.mark.parametrize("case", DETOURS)
def test_a_detour_is_refused(fleet: GuardedFleet, case: str) -> None:
    """Each would run a forbidden task, lose a limit, or take far more memory than it sends."""
    caller, expected, attempt = DETOURS[case]

    assert expected in attempt(fleet.caller(caller))


def test_a_tenant_reaches_the_agents_that_exist(fleet: GuardedFleet) -> None:
    """A role excludes the stricter agent, and an outside agent has registered its task."""
    for attempt in (start("research", role="intern"), start("review")):
        assert "error" not in attempt(fleet.caller("acme"))


@pytest.mark.parametrize("tool", ["plan_edit", "task_finish"])
@pytest.mark.parametrize(
    ("caller", "between", "is_allowed"),
    [("narrow", "echo", True), ("narrow", "remember", False), ("writer", "build", False)],
)
def test_sending_work_back_repeats_no_forbidden_task(
    fleet: GuardedFleet, tool: str, caller: str, between: str, *, is_allowed: bool
) -> None:
    """The caller names only the first item, whose task it may use. `build` is a shell's task."""
    name = coordq.new_id()
    with fleet.client.plans.open(name, me="lead") as plan:
        plan.add("first", task="echo", args=HI, status="done")
        plan.add("between", task=between, args=HI, after=["first"], status="done")
        plan.add("review", after=["between"])
    me = fleet.caller(caller)
    me.mcp("agent_register")
    token = json.loads(me.mcp("task_claim", plan=name))["token"]

    if tool == "plan_edit":
        answer = me.mcp(tool, plan=name, items={"first": {"status": "todo"}})
    else:
        answer = me.mcp(tool, token=token, reject="first", result="Try again")

    statuses = [item.status for item in fleet.client.plans.get(name)]
    if is_allowed:
        assert statuses[:2] == ["todo", "todo"]
    else:
        assert DENIED in answer
        assert statuses == ["done", "done", "running"]


def test_a_flow_with_an_unlisted_child_is_hidden(fleet: GuardedFleet) -> None:
    """A spawned task becomes one of the flow's last nodes."""
    narrow = fleet.caller("narrow")
    flow = coordq.Flow("grows")
    flow.task(echo_and_spawn)
    flow_id = fleet.client.flows.run(flow).id

    answer = narrow.mcp("task_result", id=flow_id, wait=50)

    assert "task-not-found" in answer
    assert SECRET not in answer


def test_a_list_does_not_count_unlisted_tasks(fleet: GuardedFleet) -> None:
    """The caller could vary `limit` until `has_more` changes."""
    for _ in range(3):
        fleet.client.tasks.enqueue("read_key", delay=3600)

    answer = fleet.caller("narrow").mcp("task_list", name="read_key", limit=1)

    assert not json.loads(answer)["has_more"]


def test_the_crash_of_a_validator_stays_in_the_log(fleet: GuardedFleet) -> None:
    """The worker reports it as an error in the arguments, which callers otherwise see."""
    answer = fleet.caller("acme").post("/tasks/validated?wait=50", args=HI)

    assert "error id" in answer
    assert SECRET not in answer


def test_a_handler_remembers_for_its_tenant_only(fleet: GuardedFleet) -> None:
    """The handler knows nothing of tenants, and gives no scope."""
    for tenant in ("globex", "acme"):
        answer = fleet.caller(tenant).post("/tasks/remember?wait=50", args={"text": tenant})

        assert json.loads(answer)["result"] == [tenant]


def test_recorded_events_are_hidden_from_restricted_tokens(fleet: GuardedFleet) -> None:
    """They have the texts of exceptions, also of tasks that a token does not list."""
    client = fleet.client
    client.memory.set_rule("failures")
    for tenant in ("acme", None):
        with pytest.raises(TaskFailed):
            client.tasks.enqueue("validated", HI, tenant=tenant).result(60)
    record_all(client)

    assert SECRET in fleet.caller("writer").mcp("memory_search")
    for caller in ("acme", "narrow"):
        assert SECRET not in fleet.caller(caller).mcp("memory_search")


def test_a_caller_replaces_only_its_own_arguments(fleet: GuardedFleet) -> None:
    """Otherwise they would run with the budget and the tenant of another's task."""
    other = fleet.client.tasks.enqueue("echo", HI, unique="k", delay=3600, tenant="globex")
    options = {"unique": "k", "on_duplicate": "replace", "delay": 3600}

    answers = {
        fleet.caller("narrow").post("/tasks/echo", args={"text": text}, options=options)
        for text in ("first", "second")
    }

    assert other.describe().args == HI
    (answer,) = answers
    assert fleet.client.tasks.get(json.loads(answer)["id"]).args == {"text": "second"}


def test_a_long_key_is_not_copied_for_each_value_below_it() -> None:
    """The results of claims pass this check too, and the policy does not bound their paths."""
    assert len(why_not_json("result", {"k" * 100_000: [[float("nan")]]})) < 1000


def test_a_suggestion_is_found_among_the_keys_of_a_large_flow() -> None:
    """Only a few of them are compared exactly, since a caller chooses keys that make it slow."""
    keys = [f"check_{number}" for number in range(1000)]

    assert closest("sumarize", [*keys, "summarize"]) == "summarize"
