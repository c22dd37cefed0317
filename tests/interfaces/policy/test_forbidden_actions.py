"""Each forbidden action, through each server that could express it."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

import pytest

import coordq
from coordq.testing import InProcessWorker
from tests.waiting import wait_until
from workers.shell import shell_agent

for _package in ("a2a", "mcp", "jinja2", "httpx"):
    pytest.importorskip(_package)

from tests.interfaces.policy.ways_in import (  # noqa: E402
    COMMANDS,
    WAYS_TO_START,
    NetworkCaller,
    TokenServerProcess,
    token,
)

pytestmark = pytest.mark.integration

SECRET = "not-for-this-caller"
HI = {"text": "hi"}
DENIED = "permission-denied"
MISSING = "task-not-found"
office = coordq.Agent("office")


@office.task
async def echo(text: str) -> str:
    """Returns its text."""
    return text


@office.task(queue="llm", budget=500, limits=("model",), timeout=60, max_attempts=2, priority="low")
async def research(text: str) -> None: ...


@office.task(queue="full")
async def crowded(text: str) -> None: ...


@office.task
async def refund(ctx: coordq.Context, text: str) -> None:
    await ctx.wait_approval("refund", proposal=text)


@office.task(max_attempts=1)
async def crash(text: str) -> None:
    if text == "reject":
        raise coordq.Reject("no such town")
    raise RuntimeError(SECRET)


@dataclass
class GuardedFleet:
    """A fleet without running workers. The ids belong to the tenant globex."""

    client: coordq.Client
    servers: dict[str, TokenServerProcess]
    task: str = ""
    flow: str = ""
    memory: str = ""
    private_memory: str = ""

    def caller(self, name: str) -> NetworkCaller:
        return NetworkCaller(self.servers, name)

    def snapshot(self) -> object:
        tasks = {task.id: task.state for task in self.client.tasks.list(limit=1000)}
        memories = self.client.memory.search(scope="*", limit=100, count_use=False)
        return tasks, {entry.id for entry in memories}, len(self.client.plans.list())


@pytest.fixture(scope="module")
def fleet(redis_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[GuardedFleet]:
    url = f"{redis_url}?ns=policy-{coordq.new_id()}&shards=2"
    with ExitStack() as stack:
        client = stack.enter_context(coordq.connect(url))
        fleet = GuardedFleet(client, {})
        for name, words in COMMANDS.items():
            server = TokenServerProcess(tmp_path_factory.mktemp(name), url, *words)
            fleet.servers[name] = stack.enter_context(server)
        globex = fleet.caller("globex")
        with InProcessWorker(client, office, shell_agent(["true"], name="run")):
            wait_until(lambda: len(client.agents.list()) == 2, what="the agents")
            answer = json.loads(globex.message("refund", {"text": SECRET}, wait=True))
            fleet.task = answer["result"]["task"]["id"]
        flow = coordq.Flow("probe", tenant="globex")
        flow.task("research", {"text": SECRET})
        fleet.flow = client.flows.run(flow).id
        fleet.memory = json.loads(globex.mcp("memory_create", content=SECRET))["id"]
        fleet.caller("admin").mcp("agent_register")
        fleet.private_memory = client.memory.add(SECRET, scope="agent:admin").id
        client.queues.set("full", max_backlog=1)
        client.queues.pause("full")
        client.tasks.enqueue("crowded", HI)
        with client.plans.open("ops", me="operator") as plan:
            plan.update(
                {
                    "shell": {"task": "run", "args": {"command": ["true"]}},
                    "rich": {"task": "research", "args": HI, "options": {"budget": 9000}},
                    "plain": {"task": "research", "args": HI},
                    "crowded": {"task": "crowded", "args": HI},
                }
            )
            plan.sync()
        yield fleet


# The caller, task, arguments and options, and a pattern for the answer.
FORBIDDEN_STARTS: dict[str, tuple[str, str, Any, Any, str]] = {
    "no token": ("nobody", "echo", HI, {}, "invalid-token"),
    "no scope": ("reader", "echo", HI, {}, DENIED),
    "unlisted task": ("narrow", "research", HI, {}, f"{DENIED}|no skill"),
    "renamed shell": ("writer", "run", {"command": ["true"]}, {}, f"{DENIED}|agent-not-found"),
    "verdict wrapper": ("writer", "coordq.verdict", HI, {}, "coordq's own|no skill"),
    "typo": ("writer", "reserch", HI, {}, "(?i)did you mean 'research'"),
    "wrong arguments": ("writer", "echo", {"text": []}, {}, "invalid-arguments"),
    "full queue": ("writer", "crowded", HI, {}, "queue-full"),
    "other queue": ("acme", "echo", HI, {"queue": "llm"}, DENIED),
    **{
        option: ("writer", "research", HI, {option: value}, f"({DENIED}|no argument).*'{option}'")
        for option, value in {
            "budget": 501,
            "limits": [],
            "cost": 0,
            "timeout": 0,
            "max_attempts": 3,
            "result_ttl": 10**7,
            "queue": "default",
            "on_full": "force",
            "force": True,
            "tenant": "globex",
            "headers": {"a2a-caller": "globex"},
            "id": "0" * 22,
        }.items()
    },
}
STARTS = [
    (case, way)
    for case, (_, _, _, options, _) in FORBIDDEN_STARTS.items()
    for way in WAYS_TO_START
    if not (way == "a2a" and options)  # a message has no options
    if not (way == "plan" and case == "full queue")  # an edit needs no room
]


@pytest.mark.parametrize(("case", "way"), STARTS)
def test_a_forbidden_start_stores_nothing(fleet: GuardedFleet, case: str, way: str) -> None:
    """A check that one way in lacks is worth nothing in the others."""
    caller, task, args, options, expected = FORBIDDEN_STARTS[case]
    before = fleet.snapshot()

    answer = WAYS_TO_START[way](fleet.caller(caller), task, args, options)

    assert re.search(expected, json.dumps(json.loads(answer), sort_keys=True))
    assert fleet.snapshot() == before


Attempt = Callable[[NetworkCaller, GuardedFleet], str]
STRANGERS = "acme narrow"
TOO_LARGE = "payload-too-large"


def approve_in_dashboard(me: NetworkCaller, fleet: GuardedFleet) -> str:
    return me.dashboard("/actions", action="answer-approval", id=fleet.task, answer="approve")


def start_item(item: str) -> Attempt:
    return lambda me, _: me.mcp("plan_edit", plan="ops", start=[item])


def edit_item(item: str, **fields: Any) -> Attempt:
    return lambda me, _: me.mcp("plan_edit", plan="ops", items={item: fields})


def claim_unlisted(me: NetworkCaller, _: GuardedFleet) -> str:
    return me.mcp("agent_register", tasks=["review"]) + me.mcp("task_claim")


# The callers, a part of the answer, and the attempt.
FORBIDDEN_ACTIONS: dict[str, tuple[str, str, Attempt]] = {
    "http get": (STRANGERS, MISSING, lambda me, f: me.get("http", f"/tasks/{f.task}")),
    "http stream": (STRANGERS, MISSING, lambda me, f: me.get("http", f"/tasks/{f.task}/stream")),
    "http cancel": (STRANGERS, MISSING, lambda me, f: me.post(f"/tasks/{f.task}/cancel")),
    "http job": (STRANGERS, MISSING, lambda me, f: me.get("http", f"/tasks/{f.task}/job")),
    "http cancel job": (STRANGERS, MISSING, lambda me, f: me.post(f"/tasks/{f.task}/job/cancel")),
    "http job scope": ("reader", DENIED, lambda me, f: me.post(f"/tasks/{f.task}/job/cancel")),
    "http cancel scope": ("reader", DENIED, lambda me, f: me.post(f"/tasks/{f.task}/cancel")),
    "http approve": (STRANGERS, MISSING, lambda me, f: me.post(f"/tasks/{f.task}/approve")),
    "http approve scope": ("writer", DENIED, lambda me, f: me.post(f"/tasks/{f.task}/approve")),
    "http reject scope": ("writer", DENIED, lambda me, f: me.post(f"/tasks/{f.task}/reject")),
    "http signal": (STRANGERS, MISSING, lambda me, f: me.post(f"/tasks/{f.task}/signals/go")),
    "http signal all": ("acme narrow reader", DENIED, lambda me, _: me.post("/signals/go")),
    "http a2a input": ("writer", DENIED, lambda me, _: me.post("/signals/a2a.input")),
    "http depend": (
        STRANGERS,
        MISSING,
        lambda me, f: me.post("/tasks/echo", args=HI, options={"depends_on": [f.task]}),
    ),
    "a2a get": (STRANGERS, MISSING, lambda me, f: me.a2a("GetTask", id=f.task)),
    "a2a cancel": (STRANGERS, MISSING, lambda me, f: me.a2a("CancelTask", id=f.task)),
    "a2a follow": (STRANGERS, MISSING, lambda me, f: me.a2a("SubscribeToTask", id=f.task)),
    "a2a input": (STRANGERS, MISSING, lambda me, f: me.message("echo", HI, taskId=f.task)),
    "a2a many parts": (
        "acme",
        TOO_LARGE,
        lambda me, _: me.message("echo", HI, parts=[{"text": ""}] * 10_000),
    ),
    "a2a list": (STRANGERS, "result", lambda me, _: me.a2a("ListTasks")),
    "mcp get": (STRANGERS, MISSING, lambda me, f: me.mcp("task_result", id=f.task)),
    "mcp list": (STRANGERS, '"tasks": []', lambda me, _: me.mcp("task_list", name="refund")),
    "mcp why": (STRANGERS, MISSING, lambda me, f: me.mcp("task_why", id=f.task)),
    "mcp cancel": (STRANGERS, MISSING, lambda me, f: me.mcp("task_cancel", id=f.task)),
    "mcp depend": (
        STRANGERS,
        MISSING,
        lambda me, f: me.mcp("task_enqueue", name="echo", args=HI, depends_on=[f.task]),
    ),
    "mcp depend full": (
        "writer",
        "queue-full",
        lambda me, f: me.mcp("task_enqueue", name="crowded", args=HI, depends_on=[f.task]),
    ),
    "mcp delay full": (
        "writer",
        "queue-full",
        lambda me, _: me.mcp("task_enqueue", name="crowded", args=HI, delay=1),
    ),
    "mcp claim": (STRANGERS, DENIED, claim_unlisted),
    "mcp message": ("acme", DENIED, lambda me, _: me.mcp("message_send", to="*", body="hi")),
    "flow get": (STRANGERS, MISSING, lambda me, f: me.mcp("task_result", id=f.flow)),
    "flow cancel": (STRANGERS, MISSING, lambda me, f: me.mcp("task_cancel", id=f.flow)),
    "plan show": ("acme", DENIED, lambda me, _: me.mcp("plan_show", plan="ops")),
    "plan start unlisted": (STRANGERS, DENIED, start_item("plain")),
    "plan start shell": ("writer", DENIED, start_item("shell")),
    "plan start budget": ("writer", DENIED, start_item("rich")),
    "plan start full": ("writer", "queue-full", start_item("crowded")),
    "plan edit budget": ("writer", DENIED, edit_item("plain", options={"budget": 501})),
    "plan edit shell": ("writer", DENIED, edit_item("shell", status="todo")),
    "memory all": ("acme writer", "entries", lambda me, _: me.mcp("memory_search", scope="*")),
    "memory tenant": (
        STRANGERS,
        DENIED,
        lambda me, _: me.mcp("memory_search", scope="tenant:globex"),
    ),
    "memory private": (
        STRANGERS,
        DENIED,
        lambda me, _: me.mcp("memory_search", scope="agent:admin"),
    ),
    "message pose": (
        "writer shared",
        DENIED,
        lambda me, _: me.mcp("message_send", to="*", body="hi", agent="office"),
    ),
    "memory pose": (
        "acme writer shared",
        DENIED,
        lambda me, _: me.mcp("memory_search", agent="admin"),
    ),
    "memory plant": (
        STRANGERS,
        DENIED,
        lambda me, _: me.mcp("memory_create", content="x", scope="agent:admin"),
    ),
    "memory global": (
        "acme",
        DENIED,
        lambda me, _: me.mcp("memory_create", content="x", scope="global"),
    ),
    "forget tenant": (STRANGERS, "false", lambda me, f: me.mcp("memory_forget", id=f.memory)),
    "forget private": (
        "writer",
        "false",
        lambda me, f: me.mcp("memory_forget", id=f.private_memory),
    ),
    "dashboard read": (STRANGERS, "status 403", lambda me, _: me.dashboard("/tasks")),
    "dashboard approve": ("acme narrow writer reader shared", "status 403", approve_in_dashboard),
}


@pytest.mark.parametrize("case", FORBIDDEN_ACTIONS)
def test_a_forbidden_action_shows_and_changes_nothing(fleet: GuardedFleet, case: str) -> None:
    """The callers know the ids of what is not theirs."""
    callers, expected, attempt = FORBIDDEN_ACTIONS[case]
    before = fleet.snapshot()

    for caller in callers.split():
        answer = attempt(fleet.caller(caller), fleet)

        assert expected in answer
        assert SECRET not in answer
    assert fleet.snapshot() == before


@pytest.mark.parametrize("way", [way for way in WAYS_TO_START if way != "plan"])
def test_an_allowed_start_has_the_tenant_and_declared_options(
    fleet: GuardedFleet, way: str
) -> None:
    """No worker runs, so the options come from the catalog."""
    earlier = {task.id for task in fleet.client.tasks.list(limit=1000)}
    acme = fleet.caller("acme")

    answer = json.loads(WAYS_TO_START[way](acme, "research", HI, {}))

    started = answer["result"]["task"] if way == "a2a" else answer
    assert "state" in json.loads(acme.mcp("task_result", id=started["id"]))
    specs = [task.spec for task in fleet.client.tasks.list(limit=1000) if task.id not in earlier]
    assert {spec.tenant for spec in specs} == {"acme"}
    for spec in specs:
        if spec.name == "research":
            assert (spec.queue, spec.budget, spec.priority) == ("llm", 500, "low")


@pytest.mark.parametrize("way", WAYS_TO_START)
def test_a_token_that_names_the_shell_may_use_it(fleet: GuardedFleet, way: str) -> None:
    """It also shows that the requests of the refused cases are well formed."""
    assert "error" not in WAYS_TO_START[way](
        fleet.caller("admin"), "run", {"command": ["true"]}, {}
    )


def test_tenants_do_not_share_unique_keys(fleet: GuardedFleet) -> None:
    """Otherwise one would get the id of the other's task, or keep it from being enqueued."""
    answers = [
        json.loads(fleet.caller(name).mcp("task_enqueue", name="echo", args=HI, unique="order-1"))
        for name in ("acme", "globex", "writer", "acme")
    ]

    assert [answer["created"] for answer in answers] == [True, True, True, False]


def test_owners_find_their_memories(fleet: GuardedFleet) -> None:
    """A search in all scopes covers the teams, unless the caller has a tenant."""
    fleet.caller("writer").mcp("memory_create", content="use tabs", scope="team:web")

    for name, expected in {"globex": {SECRET}, "admin": {SECRET, "use tabs"}}.items():
        entries = json.loads(fleet.caller(name).mcp("memory_search", scope="*"))["entries"]
        assert {entry["content"] for entry in entries} == expected


def test_callers_see_the_schemas_of_their_own_tasks_only(fleet: GuardedFleet) -> None:
    """No worker runs. A suggestion must not give away another name either."""
    narrow = fleet.caller("narrow")
    card = narrow.get("a2a", "/agents/office/.well-known/agent-card.json")

    for listing in (card, narrow.mcp("agent_list"), narrow.get("http", "/openapi.json")):
        assert "Returns its text." in listing
        assert "required" in listing
        assert "research" not in listing
    for start in WAYS_TO_START.values():
        assert "research" not in start(narrow, "reserch", HI, {})


def test_exceptions_stay_in_the_log(fleet: GuardedFleet) -> None:
    """The caller gets an id for the operator, and the text of a deliberate rejection."""
    acme = fleet.caller("acme")
    with InProcessWorker(fleet.client, office):
        assert "no such town" in acme.message("crash", {"text": "reject"}, wait=True)
        answers = {"a2a": acme.message("crash", HI, wait=True)}
    task_id = json.loads(answers["a2a"])["result"]["task"]["id"]
    answers["http"] = acme.get("http", f"/tasks/{task_id}")
    answers["mcp"] = acme.mcp("task_result", id=task_id)

    for server, answer in answers.items():
        assert SECRET not in answer
        error_id = re.findall(r"error id (\w+)", answer)[0]
        assert re.search(f"{error_id}.*{SECRET}", fleet.servers[server].log())


@pytest.mark.parametrize("server", ["http", "a2a", "mcp"])
def test_calls_and_refusals_are_logged_without_tokens(fleet: GuardedFleet, server: str) -> None:
    """An operator can see who did what, and who tried."""
    for name in ("writer", "reader", "nobody"):
        WAYS_TO_START[server](fleet.caller(name), "echo", HI, {})

    log = fleet.servers[server].log()
    assert re.search("'writer' called .*: ok", log)
    assert re.search(f"'reader' called .*: {DENIED}", log)
    assert "invalid-token" in log
    assert token("") not in log
