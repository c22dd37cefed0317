"""The keys in a decorator are filled from the arguments of each call."""

from __future__ import annotations

import asyncio
import enum
import itertools
from typing import Annotated, Any, Literal, NewType
from uuid import UUID

import pytest
from pydantic import Field, SecretStr

import coordq
from coordq import Agent, Batch, Context, Depends, Flow
from coordq.errors import InvalidArguments, InvalidInput, Refused, TaskFailed
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import Caller
from coordq.testing import InlineRunner, InProcessWorker
from coordq.work.tasks.options.key_templates import KeyField, KeyTemplate, fill_keys
from coordq.work.values.ambiguous_values import AmbiguousValue, split_readings
from tests.raising import raises_code
from tests.waiting import wait_until

SHOP = UUID("abcdef01-2345-6789-abcd-ef0123456789")
UserId = NewType("UserId", int)
bank = Agent("bank")


class Region(enum.Enum):
    NORTH = "north"


@bank.task(unique="user:{user_id}")
async def reindex(user_id: int, note: str = "") -> None: ...


@bank.task(limits=["api", "account:{account}"])
async def sync(account: str, note: str = "") -> str:
    return account + note


@bank.task(limits=["shop:{shop}/{number}/{region}"])
async def order(shop: UUID, number: UserId = UserId(1), region: Region = Region.NORTH) -> None: ...


@bank.task
async def same(value: Any) -> Any:
    return value


@pytest.fixture
def declared(client: coordq.Client) -> coordq.Client:
    """A client of a namespace whose catalog has the tasks, and that has no worker."""
    with InProcessWorker(client, bank):
        wait_until(lambda: "sync" in client.catalog.names(), what="the catalog")
    return client


@pytest.fixture
def paused(client: coordq.Client) -> coordq.Client:
    """A client of a namespace in which the tasks of the account "closed" cannot start."""
    client.limits.set("api", unlimited=True)
    client.limits.set("account", concurrency=1)
    client.limits.pause("account:closed", 3600)
    return client


def limits_of(task: Any, *args: Any, **kwargs: Any) -> Any:
    return task.item(*args, **kwargs)[2]["limits"]


def wait_until_held_back(client: coordq.Client, task_id: str) -> None:
    def has_key() -> bool:
        return client.tasks.get(task_id).spec.limits == ("api", "account:closed")

    wait_until(has_key, what="the filled key")
    sync.run(client, "open")  # it is behind the other task in the queue
    task = client.tasks.get(task_id)
    assert (task.state, task.attempt, task.spec.limit_templates) == ("ready", 0, "")


def test_each_user_has_a_unique_key_of_their_own(declared: coordq.Client) -> None:
    """As plain text, the key would drop the tasks of all users but the first."""
    ids = [reindex.enqueue(declared, user).id for user in (1, 2, 1)]
    by_name = [("reindex", {"user_id": user}) for user in ("1", 2.0, "01", 3)]
    more_ids = [handle.id for handle in declared.tasks.enqueue_many(by_name)]

    assert ids[0] != ids[1]
    assert more_ids[:3] == ids
    assert more_ids[3] not in ids


def test_spellings_and_defaults_give_the_key_of_the_handlers_value(declared: coordq.Client) -> None:
    """Otherwise a caller could leave a limit by writing a UUID in capitals."""
    expected = (f"shop:{SHOP}/1/north",)
    assert order.enqueue(declared, SHOP).describe().spec.limits == expected
    for args in ({"shop": SHOP.hex.upper()}, {"shop": str(SHOP), "number": "1", "region": "north"}):
        assert declared.tasks.enqueue("order", args).describe().spec.limits == expected

    args, options = split_readings({"account": AmbiguousValue(1.1, {"": "1.10"})}, {})
    task = declared.tasks.enqueue("sync", args, **options).describe()
    assert task.spec.limits == ("api", "account:1.10")


def test_a_given_key_is_never_a_template(declared: coordq.Client) -> None:
    """It may come from a user, who must not be able to read other arguments into it."""
    literal = reindex.options(unique="user:{user_id}")
    first = literal.enqueue(declared, 1)

    assert literal.enqueue(declared, 2).id == first.id
    assert declared.tasks.enqueue("reindex", {"user_id": 3}, unique="user:{user_id}").id == first.id
    assert limits_of(sync, "{note}", note="x") == ("api", "account:{note}")


def test_different_arguments_never_share_a_key() -> None:
    """The separator may occur in the values, and so may its escaped form."""

    @Agent("a").task(unique="{{{first}:{second}-{third}}}")
    def join(first: str, second: str, third: str) -> None: ...

    values = ["", "a", ":", "-", "a:", ":a", "%3A", "%", "%2D", "}"]
    calls = list(itertools.product(values, repeat=3))

    assert len({join.item(*call)[2]["unique"] for call in calls}) == len(calls)
    assert join.item("a", "b", "c:d")[2]["unique"] == "{a:b-c:d}"


def test_two_templates_may_give_the_same_limit() -> None:
    """A list that names a limit twice is refused."""

    @Agent("a").task(limits=["account:{source}", "account:{target}"])
    def transfer(source: int, target: int) -> None: ...

    assert limits_of(transfer, 1, 2) == ("account:1", "account:2")
    assert limits_of(transfer, 1, 1) == ("account:1",)


@pytest.mark.parametrize(
    "args",
    [{}, *({"account": value} for value in (None, True, [1], "", "ü" * 40, SecretStr("hunter2")))],
    ids=["missing", "none", "bool", "list", "empty", "long", "secret"],
)
def test_an_argument_that_makes_no_key_is_refused(client: coordq.Client, args: Any) -> None:
    """The error names the parameter, and never shows the value."""
    with pytest.raises(InvalidArguments) as caught:
        client.tasks.enqueue("sync", args, **sync.handler.declared_options)

    assert caught.value.facts["parameter"] == "account"
    assert "hunter2" not in str(caught.value)


def _connect() -> int:
    return 1


def _everything(  # noqa: PLR0917
    ctx: Context,
    user: Annotated[int, Field(gt=0)],
    plan: Literal["free", "paid"],
    api_key: str,
    hidden: SecretStr,
    maybe: int | None,
    *,
    flag: bool,
    database: Annotated[int, Depends(_connect)],
    later: DefinedLater,  # type: ignore[name-defined]  # noqa: F821
) -> None: ...


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"unique": "{usr}"}, "no parameter 'usr'.*user"),
        ({"unique": "{ctx}"}, "no parameter 'ctx'"),
        ({"unique": "{user.id}"}, "only the name"),
        ({"unique": "{user:05}"}, "only the name"),
        ({"unique": "{}"}, "only the name"),
        ({"unique": "{user"}, "not a valid template"),
        ({"unique": "{user}{plan}"}, "separator"),
        ({"unique": "{user}x{plan}"}, "separator"),
        ({"unique": "{user}%{plan}"}, "separator"),
        ({"unique": "{user!r}"}, "only the name"),
        ({"unique": "user}"}, "not a valid template"),
        ({"unique": "{hidden}"}, "SecretStr"),
        ({"unique": "{maybe}"}, "not str, int or UUID"),
        ({"unique": "{flag}"}, "not str, int or UUID"),
        ({"unique": "{database}"}, "dependency"),
        ({"unique": "{later}"}, "defined before"),
        ({"limits": ["{plan}"]}, "limit name"),
        ({"limits": ["openai:{api_key}"]}, "secret"),
    ],
)
def test_a_wrong_template_is_refused_at_import(options: dict[str, Any], words: str) -> None:
    """Also while another hint of the function cannot be resolved yet."""
    Agent("a").task(unique="{user}:{api_key}", limits=["plan:{plan}"])(_everything)

    with pytest.raises(InvalidInput, match=words) as caught:
        Agent("a").task(**options)(_everything)
    assert caught.value.code == "invalid-agent"


def test_a_template_among_the_defaults_of_an_agent_is_checked_for_each_task() -> None:
    """A task without that parameter would otherwise share one key among all calls."""
    agent = Agent("a", task_defaults={"limits": ["user:{user}"]})

    @agent.task
    def export(user: int, *formats: str) -> None: ...

    assert limits_of(export, 7, "csv") == ("user:7",)
    with pytest.raises(InvalidInput, match="no parameter 'user'"):
        agent.task(_connect)
    with pytest.raises(InvalidInput, match="no parameter 'formats'"):
        agent.task(name="other", unique="{formats}")(export.__wrapped__)


def test_the_inline_runner_fills_keys_too() -> None:
    """Also late ones, which cost the task no attempt."""
    flow = Flow("f")
    flow.returns(flow.task(sync, {"account": flow.task(same, {"value": "open"})}))
    with InlineRunner(bank):
        assert coordq.get_client().flows.run(flow).result() == "open"
        assert sync.delay("open").describe().spec.limits == ("api", "account:open")


def test_a_batch_has_a_key_for_each_entry() -> None:
    """Its parameters are lists, but each task gives one value."""

    @Agent("a").task(batch=Batch(size=10), limits=["user:{users}"])
    def notify(users: list[int]) -> None: ...

    assert limits_of(notify, 7) == ("user:7",)


@pytest.mark.integration
def test_a_task_that_came_before_its_declaration_waits_for_its_key(paused: coordq.Client) -> None:
    """The scripts cannot fill it, so the worker does, without running the task."""
    early = paused.tasks.enqueue("sync", {"account": "closed"})
    wrong = paused.tasks.enqueue("sync", {"account": ""})
    with InProcessWorker(paused, bank):
        wait_until_held_back(paused, early.id)
        paused.limits.resume("account:closed")

        assert early.result(60) == "closed"
        assert early.describe().attempt == 1
        with pytest.raises(TaskFailed, match="account"):
            wrong.result(60)


@pytest.mark.integration
def test_a_flow_fills_keys_from_the_results_of_other_tasks(paused: coordq.Client) -> None:
    """The same text in a node's own options stays as it is."""
    paused.limits.set("overruled", unlimited=True)
    flow = Flow("f", limits=["overruled"])
    account = flow.task(same, {"value": "closed"})
    flow.task(sync, {"account": account}, key="function")
    flow.task("sync", {"account": account}, key="name")
    flow.task(sync, {"account": account}, key="given", limits=("api", "account:{account}"))
    items = flow.task(same, {"value": [{"account": "closed"}]})
    flow.map(sync, items, {"account": "overruled"}, key="item")
    with InProcessWorker(paused, bank):
        handle = paused.flows.run(flow)

        def node_ids() -> dict[str, str]:
            return {node.key: node.id for node in handle.describe().nodes}

        wait_until(lambda: "item.0" in node_ids(), what="the task of the map")
        ids = node_ids()
        for key in ("function", "name", "item.0"):
            wait_until_held_back(paused, ids[key])
        assert paused.tasks.result(ids["given"], timeout=60) == "closed"

        paused.limits.resume("account:closed")
        handle.result(60)


def test_an_agent_outside_workers_is_held_back_by_a_late_key(paused: coordq.Client) -> None:
    """It claims with other code than a worker."""
    flow = Flow("f")
    flow.task(sync, {"account": flow.task(same, {"value": ""})}, key="child")
    handle = paused.flows.run(flow)
    parent = paused.tasks.claim(me="me", names=["same"])
    assert parent is not None
    parent.finish("closed")

    assert paused.tasks.claim(me="me", names=["sync"]) is None
    child = next(node for node in handle.describe().nodes if node.key == "child")
    assert paused.tasks.get(child.id).spec.limits == ("api", "account:closed")


@pytest.mark.usefixtures("declared")
def test_remote_callers_get_filled_keys_and_cannot_avoid_them(url: str) -> None:
    """The policy puts the tenant before a unique key, and lets callers repeat declared options."""

    async def call_as_tenants() -> list[str]:
        async with coordq.connect_async(url) as client:
            ids = []
            for tenant, user in [("a", 1), ("a", 2), ("b", 1), ("a", "1")]:
                policy = CallerPolicy(client, Caller("caller", can_write=True, tenant=tenant))
                ids.append((await policy.enqueue("reindex", {"user_id": user})).id)
            literal = {"limits": ["api", "account:{account}"]}
            with pytest.raises(Refused):
                await policy.enqueue("sync", {"account": "x"}, literal)
            return ids

    ids = asyncio.run(call_as_tenants())
    assert len(set(ids)) == 3
    assert ids[0] == ids[3]


def test_a_task_cannot_continue_with_the_arguments_of_another_key() -> None:
    """It keeps its limits, so it would run beside the tasks of that key, and before them."""

    @Agent("local").task(limits=["account:{account}"], max_attempts=1)
    async def moves(ctx: Context, account: int, to: int | None) -> int:
        if to is not None:
            await ctx.continue_as_new({"account": to, "to": None})
        return account

    with InlineRunner():
        assert moves.delay(1, to=1).result() == 1
        assert moves.options(limits=["api"]).delay(1, to=2).result() == 2
        with pytest.raises(InvalidArguments, match="keeps its limit 'account:1'"):
            moves.delay(1, to=2)


def template(text: str, **kinds: str) -> KeyTemplate:
    """A declared key whose fields have these kinds."""
    return KeyTemplate.of(text, {name: KeyField(kind, None) for name, kind in kinds.items()})


@pytest.mark.parametrize(
    ("limit", "args", "options", "expected"),
    [
        (template("a:{n}", n="str"), {"n": "x"}, {"tenant": "acme"}, "a:x"),
        (template("a:{n}", n="str"), {"n": "x", "tenant": "b"}, {"tenant": "acme"}, "a:x"),
        (template("a:{tenant}", tenant="str"), {"tenant": "acme"}, {"tenant": "acme"}, "a:acme"),
        (template("a:{n}", n="str"), {"n": AmbiguousValue(8, {"": "8.0"})}, {}, "a:8.0"),
        (template("a:{n}", n="int"), {"n": AmbiguousValue(8, {"": "8e0"})}, {}, "a:8"),
    ],
)
def test_a_limit_gets_the_value_that_the_handler_will_see(
    limit: KeyTemplate, args: dict[str, Any], options: dict[str, Any], expected: str
) -> None:
    """An argument called `tenant` matters only to a key that names it."""
    plain, given = split_readings(args, {"limits": [limit], **options})

    assert fill_keys("job", plain, given)["limits"] == (expected,)


@pytest.mark.parametrize(("deferred", "expected"), [("n", "a:{n}"), ("other", "a:1")])
def test_a_key_waits_only_for_the_inputs_that_it_names(deferred: str, expected: str) -> None:
    """Otherwise a worker would have to claim the task just to fill it."""
    options = {"limits": (template("a:{n}", n="int"),)}

    assert fill_keys("job", {"n": 1}, options, deferred=[deferred])["limits"] == (expected,)


def test_a_call_without_arguments_has_no_key() -> None:
    """The error names the parameter."""
    with pytest.raises(InvalidArguments, match="'n': it is missing"):
        fill_keys("job", None, {"unique": template("{n}", n="int")})


@pytest.mark.parametrize(
    ("hint", "value", "key"),
    [
        (int | UUID, 7, "k:7"),
        (int | UUID, SHOP, f"k:{SHOP}"),
        (list[int], [7], None),
    ],
    ids=str,
)
def test_a_field_may_have_several_types_that_fit_into_a_key(
    hint: Any, value: Any, key: str | None
) -> None:
    """A collection does not."""

    def job(n: Any) -> None: ...

    job.__annotations__["n"] = hint
    define: Any = Agent("a").task(unique="k:{n}")
    if key is None:
        with raises_code("invalid-agent", match="not str, int or UUID"):
            define(job)
    else:
        assert define(job).item(value)[2]["unique"] == key


def test_a_default_fills_a_key_unless_it_is_a_secret() -> None:
    """The catalog shows defaults to every caller."""

    def visit(shop: UUID = SHOP, password: str = "hunter2") -> None: ...  # noqa: S107

    assert Agent("a").task(unique="{shop}")(visit).item()[2]["unique"] == str(SHOP)
    with raises_code("invalid-agent", match="its default is a secret"):
        Agent("a").task(unique="{password}")(visit)


def test_a_key_is_checked_while_another_hint_is_not_defined_yet() -> None:
    """A result's class may come further down in the file."""

    def untyped(n: Any) -> None: ...
    def batched(n: list[int]) -> None: ...
    def provided(n: Annotated[int, Depends(int)]) -> None: ...

    del untyped.__annotations__["n"]
    for function in (untyped, batched, provided):
        function.__annotations__["return"] = "FurtherDown"

    Agent("a").task(unique="{n}")(untyped)
    define: Any = Agent("a").task(unique="{n}", batch=Batch())
    define(batched)
    with raises_code("invalid-agent", match="it is a dependency"):
        define(provided)
