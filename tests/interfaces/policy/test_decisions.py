"""What the HTTP API, MCP and A2A ask the policy, without the packages of these servers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest

from coordq import Agent, AsyncClient, connect, connect_async, errors, new_id
from coordq.base.json_fields import read_json
from coordq.errors import InvalidArguments
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.flows import get_task_or_flow
from coordq.interfaces.policy.memory import CallerMemory, hidden_tags
from coordq.interfaces.policy.reporting import log_call, public_error, public_task_error
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import run_burst
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.stored_error import error_body

ADMIN = Caller("admin", can_write=True)
READER = Caller("reader", can_write=False)
APPROVER = Caller("approver", can_write=False, can_approve=True)
ACME = Caller("acme", can_write=True, tenant="acme")
NARROW = Caller("narrow", can_write=True, tasks=["sc*"])
BOTH = Caller("both", can_write=True, tenant="acme", tasks=["scan", "bash", "outside"])
CALLERS = (ADMIN, READER, ACME, NARROW, BOTH)

clerk = Agent("clerk", role="clerk", capabilities=["sums"])
terminal = Agent("terminal", role="shell")


@clerk.task
async def scan(text: Any = None) -> None:
    """A task that every writer may start."""


@clerk.task(budget=2)
async def pay() -> None:
    """A task that no list of tasks has."""


@terminal.task
async def bash() -> None:
    """The task of a shell agent, under another name."""


@pytest.fixture(scope="module")
def url(redis_url: str) -> str:
    """One namespace for all tests, in which a worker has declared the tasks."""
    url = f"{redis_url}?ns=policy-{new_id()}"
    with connect(url) as client:
        run_burst(client, clerk, terminal)
    return url


async def who_may(
    client: AsyncClient, action: Callable[[CallerPolicy], Awaitable[object]], **server: Any
) -> str:
    """Returns the names of the callers for which an action is neither refused nor hidden."""
    names = []
    for caller in CALLERS:
        with suppress(errors.Refused, errors.NotFound):
            await action(CallerPolicy(client, caller, **server))
            names.append(caller.name)
    return " ".join(names)


@pytest.mark.parametrize(
    ("name", "options", "server", "starters"),
    [
        ("scan", {}, {}, "admin acme narrow both"),
        ("pay", {"budget": 1}, {}, "admin acme"),
        ("pay", {"budget": 3}, {}, ""),
        ("bash", {}, {}, "both"),
        ("bash", {}, {"named_agents": ["terminal"]}, "admin acme both"),
        ("shell", {}, {"serves_outside_agents": True}, ""),
        ("outside", {}, {}, ""),
        ("outside", {"role": "coder"}, {}, ""),
        ("outside", {"role": "coder"}, {"serves_outside_agents": True}, "admin"),
        ("outside", {"role": "clerk"}, {"serves_outside_agents": True}, ""),
        ("outside", {"capabilities": ["shell"]}, {"serves_outside_agents": True}, ""),
        ("scan", {"capabilities": ["sums"]}, {}, "admin acme narrow both"),
    ],
    ids=str,
)
async def test_a_token_starts_only_its_tasks(
    url: str, name: str, options: dict[str, Any], server: dict[str, Any], starters: str
) -> None:
    """Each server starts tasks through this call."""
    async with connect_async(url) as client:
        allowed = await who_may(client, lambda policy: policy.prepare(name, {}, options), **server)

    assert allowed == starters


@pytest.mark.parametrize(
    ("options", "allowed"),
    [
        ({"role": "clerk", "capabilities": ["sums"]}, "admin reader acme narrow both"),
        ({"role": "made-up"}, "admin reader"),
        ({"capabilities": ["made-up"]}, "admin reader"),
        ({"role": "shell", "capabilities": ["sums"]}, "admin reader"),
    ],
    ids=str,
)
async def test_a_restricted_token_requires_only_what_one_agent_has(
    url: str, options: dict[str, Any], allowed: str
) -> None:
    """Each new combination gets a list in Redis, which slows down everybody's claims."""
    async with connect_async(url) as client:
        assert await who_may(client, lambda policy: policy.check_requirements(options)) == allowed


@pytest.mark.parametrize(
    ("name", "options", "readers"),
    [
        ("scan", {"tenant": "acme"}, "admin reader acme narrow both"),
        ("scan", {"tenant": "rival"}, "admin reader narrow"),
        ("scan", {}, "admin reader narrow"),
        ("pay", {"tenant": "acme"}, "admin reader acme"),
        ("item", {"queue": PLAN_ITEMS_QUEUE}, "admin reader narrow"),
    ],
    ids=str,
)
async def test_knowing_an_id_gives_no_access_to_a_task(
    url: str, name: str, options: dict[str, Any], readers: str
) -> None:
    """Both the tenant and the name must fit, for every action that takes an id."""
    writers = readers.replace(" reader", "")
    async with connect_async(url) as client:
        task_id = (await client.tasks.enqueue(name, **options)).id
        after = {"depends_on": [task_id]}

        assert await who_may(client, lambda policy: policy.get_task(task_id)) == readers
        assert await who_may(client, lambda policy: policy.check_signal("go", task_id)) == writers
        assert await who_may(client, lambda policy: policy.prepare("scan", {}, after)) == writers
        assert await who_may(client, lambda policy: policy.cancel(task_id)) == writers


@pytest.mark.parametrize(("name", "starters"), [("outside", "admin both"), ("scout", "admin")])
async def test_a_restricted_token_leaves_only_listed_names_for_unknown_agents(
    redis_url: str, namespace: str, name: str, starters: str
) -> None:
    """Nobody knows which agent will take such a task, so a pattern or a tenant is not enough."""
    async with connect_async(redis_url, namespace=namespace) as client:
        allowed = await who_may(
            client, lambda policy: policy.prepare(name, {}), serves_outside_agents=True
        )

    assert allowed == starters


async def test_a_cancel_says_why_or_who_asked_for_it(url: str) -> None:
    """The task's error is where others look for that."""
    async with connect_async(url) as client:
        for reason, message in [("", "cancelled by admin"), ("too late", "too late")]:
            handle = await client.tasks.enqueue("scan")
            await CallerPolicy(client, ADMIN).cancel(handle.id, reason)
            assert ((await handle.describe()).error or {})["message"] == message


async def test_only_unrestricted_writers_signal_all_tasks(url: str) -> None:
    """Signals are shared by all tenants, and those of A2A carry another caller's input."""
    async with connect_async(url) as client:
        assert await who_may(client, lambda policy: policy.check_signal("go")) == "admin"
        assert await who_may(client, lambda policy: policy.check_signal("a2a.input")) == ""


async def test_an_approval_needs_its_own_scope_and_a_visible_task(url: str) -> None:
    """An agent that may start a task must not approve it too."""
    rival = Caller("rival", can_write=True, can_approve=True, tenant="rival")
    async with connect_async(url) as client:
        task_id = (await client.tasks.enqueue("scan")).id
        for caller, error, words in [
            (ADMIN, errors.Refused, "lacks the scope approve"),
            (rival, errors.TaskNotFound, "never existed"),
            (APPROVER, errors.Conflict, task_id),  # it is allowed, but the task has not asked
        ]:
            with pytest.raises(error, match=words):
                await CallerPolicy(client, caller).answer_approval(task_id, approved=True)


async def test_what_a_tenant_starts_belongs_to_it(url: str) -> None:
    """Otherwise it could not read its own results, and would avoid its tenant's limits."""
    async with connect_async(url) as client:
        policy = CallerPolicy(client, ACME)
        task = await (await policy.enqueue("scan", {})).describe()

        assert task.spec.tenant == "acme"
        readers = await who_may(client, lambda other: get_task_or_flow(other, task.id))
        assert readers == "admin reader acme narrow both"


async def test_a_token_lists_and_claims_only_its_tasks(url: str) -> None:
    """A claim without names would take any task, and a list would show hidden schemas."""
    async with connect_async(url) as client:
        admin, narrow, both = (CallerPolicy(client, caller) for caller in (ADMIN, NARROW, BOTH))

        assert {task.name for task in await admin.definitions()} == {"scan", "pay"}
        assert {task.name for task in await both.definitions()} == {"scan", "bash"}
        assert admin.claimable_names([]) == []
        assert narrow.claimable_names(["scan", "pay"]) == ["scan"]
        assert both.claimable_names([]) == ["scan", "bash", "outside"]
        for registered in ([], ["pay"]):
            with pytest.raises(errors.Refused, match="may claim only"):
                narrow.claimable_names(registered)


async def test_an_agent_is_visible_to_those_who_may_use_one_of_its_tasks(url: str) -> None:
    """A2A shows the card of an agent, and accepts messages for it, by this rule."""
    stranger = Caller("stranger", can_write=True, tasks=["other"])
    async with connect_async(url) as client:
        agents = [await client.agents.get(name) for name in ("clerk", "terminal")]
        visible = [
            [agent.name for agent in agents if CallerPolicy(client, caller).may_see_agent(agent)]
            for caller in (ADMIN, NARROW, BOTH, stranger)
        ]

    assert visible == [["clerk"], ["clerk"], ["clerk", "terminal"], []]


async def test_a_caller_has_only_its_own_scopes_of_the_memory(url: str) -> None:
    """For the callers of the servers, scopes are access control."""
    scopes = ("global", "team:a", "agent:ada", "agent:bob", "tenant:acme", "tenant:rival")
    async with connect_async(url) as client:
        for caller, agent, expected in [
            (ADMIN, "", ["global", "team:a"]),
            (ADMIN, "ada", ["global", "team:a", "agent:ada"]),
            (ACME, "ada", ["tenant:acme/team:a", "tenant:acme/agent:ada", "tenant:acme"]),
        ]:
            memory = CallerMemory(CallerPolicy(client, caller), agent)
            granted = []
            for scope in scopes:
                with suppress(errors.Refused):
                    granted.append(memory.scope(scope))
            own = sorted((scope for scope in expected if "team:a" not in scope), key=len)
            assert granted == expected
            assert (memory.scope(), memory.search_scopes()) == (own[0], own)
            assert len(memory.search_scopes("*")) == len(expected)
    assert [caller for caller in CALLERS if hidden_tags(caller)] == [ACME, NARROW, BOTH]


@pytest.mark.parametrize(
    ("error", "is_shown"),
    [
        (errors.InvalidInput("secret"), True),
        (errors.Refused("secret"), True),
        (errors.InvalidSetting("secret"), False),
        (errors.RedisUnreachable("secret"), False),
        (ValueError("secret"), False),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_caller_hears_only_errors_about_its_request(
    error: Exception, caplog: pytest.LogCaptureFixture, *, is_shown: bool
) -> None:
    """The others can name addresses and keys, so only the log has them."""
    public = public_error(error)

    assert ("secret" in public.message, "secret" in caplog.text) == (is_shown, not is_shown)


async def test_a_caller_hears_only_the_errors_of_a_task_that_were_written_for_it(url: str) -> None:
    """An exception or the note of an approver is for the team."""
    cases = [
        ("rejected: secret", "secret", "failed", "rejected", True),
        ("invalid-arguments", "secret", "failed", "invalid-arguments", True),
        ("approval-rejected", "secret", "failed", "approval-rejected", False),
        ("cancelled", "secret", "cancelled", "task-cancelled", True),
        ("dependency: secret", "secret", "cancelled", "task-cancelled", False),
        (None, "secret", "failed", "task-failed", False),
    ]
    async with connect_async(url) as client:
        task = await (await client.tasks.enqueue("scan")).describe()

    assert public_task_error(task) is None
    for reason, message, state, code, is_shown in cases:
        stored: Any = {"reason": reason, "message": message}
        error = public_task_error(replace(task, error=stored, state=TaskState(state)))
        assert error
        assert (error.code, "secret" in error.message) == (code, is_shown)
        assert ("(exception)" in error.message) == (reason is None)
    crashed = InvalidArguments("secret", validator_crashed=True)
    crash = read_json(error_body(crashed, "invalid-arguments"))
    hidden = public_task_error(replace(task, error=crash, state=TaskState.FAILED))
    assert hidden
    assert (hidden.code, "secret" in hidden.message) == ("task-failed", False)


def test_the_log_names_the_caller_and_warns_of_refusals(caplog: pytest.LogCaptureFixture) -> None:
    """Callers of different tenants may have the same name."""
    caplog.set_level("INFO", "coordq.access")
    log_call(ADMIN, "get")
    log_call(ACME, "get", "task-not-found", id="x")
    log_call(None, "get", "invalid-token")

    assert [(record.levelname, record.message) for record in caplog.records] == [
        ("INFO", "'admin' called get {}: ok"),
        ("WARNING", "'acme' of tenant 'acme' called get {'id': 'x'}: task-not-found"),
        ("WARNING", "an unknown caller called get {}: invalid-token"),
    ]


async def test_a_caller_forgets_only_its_own_memories(url: str) -> None:
    """Another's entry counts as missing, as does what is remembered of another's task."""

    async def forgets(caller: Caller, entry_id: str) -> bool:
        return await CallerMemory(CallerPolicy(client, caller), "").forget(entry_id)

    async with connect_async(url) as client:
        entry = await client.memory.add("The key is under the mat", scope="tenant:acme")
        own = (await client.tasks.enqueue("done", queue="memory", tenant="acme")).id
        expired = (await client.tasks.enqueue("done", queue="memory", result_ttl=0)).id
        while claim := await client.tasks.claim(me="hand", queues=["memory"]):
            await claim.finish()

        with pytest.raises(errors.Refused):
            await forgets(READER, entry.id)
        assert [await forgets(caller, entry.id) for caller in (ADMIN, ACME)] == [False, True]
        assert [await forgets(caller, expired) for caller in (ACME, ADMIN)] == [False, True]
        assert await forgets(ACME, own)


async def test_a_scope_that_a_caller_lacks_is_explained(url: str) -> None:
    """A typo is no matter of permissions."""
    async with connect_async(url) as client:
        for caller, agent, scope, error in [
            (ADMIN, "", "agent", errors.InvalidOption),
            (ADMIN, "", "tenant", errors.Refused),
            (ACME, "ada", "tenant:rival/agent:ada", errors.Refused),
            (ACME, "ada", "tenant:acme/agent:bob", errors.Refused),
            (ADMIN, "ada", "tenant:acme/team:a", errors.Refused),
            (ADMIN, "", "globl", errors.InvalidInput),
        ]:
            with pytest.raises(error):
                CallerMemory(CallerPolicy(client, caller), agent).search_scopes(scope)
        assert CallerMemory(CallerPolicy(client, ADMIN), "ada").scope("agent") == "agent:ada"
