"""Handlers get the values of secret arguments, and nothing that coordq shows or logs has them."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel, Field, Secret, SecretBytes, SecretStr

from coordq import Agent, Client, Context, Flow, Reject, SyncContext
from coordq.base.masking import MASK, is_secret_name, mask_keywords, may_have_secrets
from coordq.errors import InvalidArguments
from coordq.testing import InProcessWorker, run_burst
from coordq.work.handlers.signature import Signature
from coordq.work.tasks.end_notices import own_headers
from coordq.work.values.argument_errors import explain_problems
from coordq.work.values.secret_arguments import HEADER, copied_mask_error, unmask, with_header
from tests.claims import end_of, error_of
from tests.fixtures.commands import Shell

pytestmark = pytest.mark.integration

agent = Agent("bank")
received: list[list[str]] = []
ARGS: dict[str, Any] = {
    "pin": "hunter 1",
    "card": {"theCode": "hunter2"},
    "password": "hunter3",
    "max_tokens": 4711,
}
WRAPPED: dict[str, Any] = ARGS | {
    "pin": SecretStr("hunter 1"),
    "card": {"theCode": SecretStr("hunter2")},
}
VALUES = ["hunter 1", "hunter2", "hunter3"]


class BankCard(BaseModel):
    code: SecretStr = Field(alias="theCode")
    api_key: str = "hunter4"
    partner: BankCard | None = None


@dataclass
class KeyBox:
    spare: list[SecretStr]


@agent.task(max_attempts=1)
async def pay(
    ctx: Context, pin: SecretStr, card: BankCard, password: str = VALUES[2], max_tokens: int = 0
) -> None:
    values = [pin.get_secret_value(), card.code.get_secret_value(), password]
    received.append(values)
    ctx.log(values)
    ctx.progress(1, message=password)
    await ctx.step("echo", list, values)
    if not max_tokens:
        raise Reject(password)
    raise OSError(f"https://bank.example/?pin={values[0].replace(' ', '%20')} {values}")


@agent.task
async def delegate(ctx: Context) -> None:
    await ctx.spawn("pay", WRAPPED, key="by name")
    await ctx.spawn(pay, WRAPPED, key="typed")


def assert_masked(text: str) -> None:
    assert "hunter" not in text
    assert MASK in text


def test_names_are_secret_by_their_last_word() -> None:
    """Agents have many parameters about tokens, and few of them are secret."""
    secret = "password new_password2 token accessToken X-Api-Key client_secret Authorization"
    secret += " passphrase aws_credentials Cookie"
    plain = "max_tokens tokens token_count tokenizer key cache_key secret_name author"

    assert list(filter(is_secret_name, f"{secret} {plain}".split())) == secret.split()
    assert all(may_have_secrets(json.dumps({name: 1}).encode()) for name in secret.split())
    assert mask_keywords("f(1, a='x', token='a, b...") == f"f(1, a='x', token={MASK}"


@pytest.mark.parametrize(
    ("hint", "value", "names"),
    [
        (SecretStr | None, SecretStr(""), {"it"}),
        (SecretBytes, SecretBytes(b"\xff"), {"it"}),
        (Secret[int], Secret[int](7), {"it"}),
        (dict[str, set[SecretStr]], {"a": {SecretStr("b"), SecretStr("c")}}, {"it"}),
        (list[KeyBox], [KeyBox([SecretStr("a")])], {"spare"}),
        (BankCard, BankCard(theCode=SecretStr("a")), {"code", "theCode"}),
    ],
)
def test_a_secret_arrives_and_is_found_at_any_depth(hint: Any, value: Any, names: set[str]) -> None:
    """The names come from pydantic's schema, so this also notices if that changes."""

    def handler(it: Any) -> None: ...

    handler.__annotations__["it"] = hint
    signature = Signature(handler, task="any")

    assert signature.bind_json(json.dumps(signature.bind((value,), {})).encode()) == {"it": value}
    assert signature.secret_names == names


def test_secrets_reach_the_handler_and_no_output(
    client: Client, shell: Shell, caplog: pytest.LogCaptureFixture
) -> None:
    """However the task was enqueued, and also in a retry after the task was shown."""
    received.clear()
    pay.enqueue(client, **WRAPPED)
    client.tasks.enqueue("pay", WRAPPED, max_attempts=1)
    flow = Flow("payments")
    flow.task("pay", WRAPPED, max_attempts=1)
    client.flows.run(flow)
    client.schedules.add("wrapped", "pay", WRAPPED, every=9999)
    assert_masked(shell("list", "--json").output)  # no worker has declared the task yet
    client.tasks.enqueue("pay", ARGS, max_attempts=1)
    run_burst(client, agent)
    client.tasks.enqueue("pay", ARGS | {"max_tokens": 0})
    client.schedules.add("plain", "pay", ARGS, every=9999)
    client.schedules.trigger("plain")
    task_id = shell.line("enqueue", "pay", "--args", json.dumps(ARGS))
    with client.plans.open("plan", me="ada") as plan:
        plan.update({"item": {"title": "Pay", "task": "pay", "args": ARGS}})
    client.tasks.enqueue("delegate")
    run_burst(client, agent)

    commands = ["list", "dead-letter list", "schedule list", "schedule pause plain"]
    commands += ["plan show plan", "plan show plan item", "plan history plan item"]
    commands += [f"{verb} {task_id}" for verb in ("show", "result", "task logs", "task progress")]
    for command in commands:
        assert_masked(shell(*command.split(), "--json").output)
    assert_masked(shell("show", task_id).output)
    assert_masked(caplog.text)
    assert_masked(
        str([(task.error, client.tasks.progress(task.id)) for task in client.tasks.list()])
    )
    assert "hunter" not in str(client.catalog.list())
    for command in ("catalog list", "catalog show pay", "catalog list --json"):
        assert "coordq-secrets" not in shell(*command.split()).output
    shown = shell.json("show", task_id)["args"]
    assert shown["max_tokens"] == 4711
    with pytest.raises(InvalidArguments, match="real value"):
        client.catalog.check_arguments("pay", shown)
    shell("retry", task_id)
    run_burst(client, agent)
    assert received == [VALUES] * 10


@pytest.mark.parametrize("headers", [{"team": "billing"}, None])
def test_other_headers_do_not_unmask_a_secret(client: Client, headers: Any) -> None:
    """A2A and the memory know the secret arguments only from a header of the task."""
    run_burst(client, agent)  # declares the task
    client.schedules.add("typed", pay, ARGS, every=9999, headers=headers)
    client.schedules.trigger("typed")
    client.tasks.enqueue("pay", ARGS, headers=headers)
    pay.options(headers=headers).enqueue(client, **WRAPPED)

    tasks = client.tasks.list()
    assert len(tasks) == 3
    assert all("pin" in task.spec.headers["coordq-secrets"] for task in tasks)


def test_the_history_has_no_secret_from_the_error_of_an_outside_agent(client: Client) -> None:
    """Once the arguments have expired, a command could not tell what to mask."""
    task = client.tasks.enqueue("review", WRAPPED)
    claimed = client.tasks.claim(me="ada", names=["review"])
    assert claimed is not None

    client.tasks.claimed(claimed.token).fail(f"refused: {VALUES}", retry=False)

    assert_masked(client.history.get(task.id).errors[0].message)


@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_secret_of_several_lines_is_masked_when_it_is_indented(
    client: Client, caplog: pytest.LogCaptureFixture, newline: str
) -> None:
    """The traceback of a group puts a margin before each line, and a parser quotes single lines."""
    other = Agent("other")

    @other.task(max_attempts=1)
    async def sign(private_key: str) -> None:
        inner = ExceptionGroup("inner", [ValueError(private_key)])
        raise ExceptionGroup("outer", [inner, ValueError(private_key.splitlines()[1])])

    handle = sign.enqueue(
        client, newline.join(["-----BEGIN-----", "hunter5", "Q==", "-----END-----"])
    )
    run_burst(client, other)

    shown = str(handle.describe().error) + caplog.text
    assert_masked(shown)
    assert "Q==" not in shown


def test_every_text_of_a_progress_report_is_stored_masked(client: Client) -> None:
    """The servers return progress as it is stored. Cutting a text must not leave half a secret."""
    other = Agent("other")

    def report(reporter: Any, api_key: str) -> None:
        reporter.progress(1, 2, OSError(api_key), unit="x" * 26 + api_key, blockers=[api_key])

    @other.task
    def in_thread(ctx: SyncContext, api_key: str) -> None:
        with ThreadPoolExecutor() as threads:
            threads.submit(report, ctx, api_key).result()

    @other.task
    async def blocked(ctx: Context, api_key: str) -> None:
        await ctx.blocked(f"{api_key} is refused")

    handles: list[Any] = [client.tasks.enqueue("review", {"api_key": "hunter6"})]
    claimed = client.tasks.claim(me="ada", names=["review"])
    assert claimed is not None
    report(client.tasks.claimed(claimed.token), "hunter6")
    handles += [in_thread.enqueue(client, "hunter7"), blocked.enqueue(client, "hunter8")]
    with InProcessWorker(client, other):
        for handle in handles[1:]:
            handle.result(timeout=60)

    for handle in handles:
        assert_masked(str(handle.describe().progress))


def test_a_secret_default_is_masked(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    """It is the operator's own key, and callers get the text of a rejection."""
    other = Agent("other")

    @other.task
    async def by_name(api_key: str = VALUES[2]) -> None:
        raise Reject(api_key)

    @other.task
    async def by_type(pin: SecretStr = WRAPPED["pin"]) -> None:
        raise Reject(pin.get_secret_value())

    handles = [by_name.enqueue(client), by_type.enqueue(client)]
    run_burst(client, other)

    assert_masked(str([handle.describe().error for handle in handles]))
    assert_masked(caplog.text)


def test_an_argument_that_only_the_handler_knows_as_secret_is_masked() -> None:
    """The producer has not marked it, and its name does not give it away."""

    async def pay(digits: SecretStr) -> None:
        raise Reject(digits.get_secret_value())

    assert error_of(end_of(pay, digits=VALUES[1]))["message"] == MASK


def refuse(text: str) -> str:
    raise ValueError(f"{text} is too short")


def test_errors_about_arguments_quote_no_secret(client: Client) -> None:
    """A wrong secret is often nearly right, and pydantic quotes the whole object around a field."""
    other = Agent("other")

    @other.task
    async def log_in(password: Annotated[str, AfterValidator(refuse)]) -> None: ...

    run_burst(client, agent)
    messages = []
    wrong: Any
    for wrong in ({"pin": ["hunter"]}, {"card": {"cod": "hunter"}}, {"password": ["hunter"]}):
        with pytest.raises(InvalidArguments) as by_name:
            client.catalog.check_arguments("pay", ARGS | wrong)
        with pytest.raises(InvalidArguments) as typed:
            pay.enqueue(client, **ARGS | wrong)
        messages += [by_name.value.message, typed.value.message]
    with pytest.raises(InvalidArguments) as validated:
        log_in.enqueue(client, "hunter")

    assert_masked(str([*messages, validated.value.message]))


async def test_the_dashboard_and_a2a_show_no_secret(client: Client) -> None:
    """A list shows the arguments of a waiting task, and the error of a failed one."""
    from coordq.interfaces.a2a.model import to_a2a
    from coordq.interfaces.dashboard import create_app
    from tests.interfaces.http.api_setup import client_for

    failed = client.tasks.enqueue("pay", ARGS, max_attempts=1).id
    run_burst(client, agent)
    waiting = client.tasks.enqueue("pay", ARGS).describe()

    assert_masked(str(to_a2a(waiting, {})))
    async with client_for(create_app(client, authorize=lambda _: "ada")) as http:
        for path in (
            "/tasks",
            "/dead-letters",
            f"/tasks/show?id={failed}",
            f"/tasks/json?id={failed}",
        ):
            assert_masked((await http.get(path, headers={"X-Coordq-Version": "old"})).text)
        catalog = (await http.get("/catalog", headers={"X-Coordq-Version": "old"})).text

    assert "max_attempts" in catalog
    assert "coordq-secrets" not in catalog


@pytest.mark.long
async def test_an_mcp_agent_cannot_write_the_masks_back(url: str, client: Client) -> None:
    """A model edits an item by sending what it was shown, with one field changed."""
    import mcp

    run_burst(client, agent)
    server = mcp.StdioServerParameters(
        command=sys.executable, args=["-m", "coordq", "mcp", "--url", url]
    )
    item = {"title": "Pay", "task": "pay", "args": ARGS}
    async with mcp.Client(server) as tools:
        await tools.call_tool("plan_edit", {"plan": "plan", "items": {"one": item}})
        shown = await tools.call_tool("plan_show", {"plan": "plan", "item": "one"})
        edit = {"one": {"args": shown.structured_content["args"] | {"max_tokens": 1}}}
        refused = await tools.call_tool("plan_edit", {"plan": "plan", "items": edit})

    assert_masked(str(shown))
    assert "real value" in str(refused)


@pytest.mark.parametrize(
    ("written", "dumped", "expected"),
    [
        ({"a": [MASK]}, {"a": (SecretStr("real"),)}, {"a": ["real"]}),
        ("a digest", SecretStr("real"), "a digest"),
        ({"a": MASK}, 7, {"a": MASK}),
        ({"a": MASK}, {}, {"a": MASK}),
        ([MASK], 7, [MASK]),
        ([MASK], [], [MASK]),
    ],
)
def test_a_secret_replaces_only_its_own_mask(written: Any, dumped: Any, expected: Any) -> None:
    """What a serializer of the user has made of a value stays as it is."""
    assert unmask(written, dumped) == expected


@pytest.mark.parametrize(
    ("name", "given", "secret_names"),
    [
        ("pin", "hunter2-real", ["pin"]),
        ("other", {"pin": "hunter2-real"}, ["pin"]),
        ("other", {"password": "hunter2-real"}, []),
    ],
)
def test_an_error_does_not_quote_a_value_with_a_secret(
    name: str, given: Any, secret_names: list[str]
) -> None:
    """A validator may quote its input. The rest of its message stays."""
    message = "hunter2-real is no good"
    problem: Any = {"loc": (name,), "type": "value_error", "msg": message, "input": given}

    error = explain_problems("job", [name], [problem], secret_names)

    assert "hunter2" not in str(error)
    assert "is no good" in str(error)


def test_an_error_masks_no_value_that_is_not_secret() -> None:
    """Although the task has secrets."""
    problem: Any = {
        "loc": ("city",),
        "type": "value_error",
        "msg": "Atlantis?",
        "input": "Atlantis",
    }

    assert "Atlantis?" in str(explain_problems("job", ["city"], [problem], ["pin"]))


def test_stars_are_refused_only_in_place_of_a_secret() -> None:
    """Elsewhere they are ordinary text."""
    args = json.dumps({"pin": "real", "line": MASK}).encode()

    assert copied_mask_error("job", args, ["pin"]) is None
    assert copied_mask_error("job", args, ["line"]) is not None


def test_the_header_of_secrets_stands_beside_those_of_the_user() -> None:
    """It is not shown with them. Invalid ones are left to the check of the options."""
    headers = with_header({"headers": {"team": "mail"}}, ["pin"])["headers"]

    assert (headers[HEADER], own_headers(headers)) == ("pin", {"team": "mail"})
    assert with_header({"headers": 7}, ["pin"]) == {"headers": 7}
