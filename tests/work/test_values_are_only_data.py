"""No key or text in a value is an instruction to coordq, on any way that a value can take."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import coordq
from coordq import Context, Flow
from coordq.errors import ApprovalRejected, InvalidInput, TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.flows.file.parser import parse_file
from coordq.work.values.blob_reference import INLINE_MAX
from tests.fixtures.commands import Shell
from tests.forms import by_form
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

Value = dict[str, Any]
VICTIM = "1" * 9 + "00" + "v" * 11
"""The id of a task of another tenant, which has a result."""
BLOB = {"$blob": f"{VICTIM}.{'0' * 32}", "bytes": 1, "sha256": ""}
READINGS = "coordq-other-readings"
MARKERS = [
    *("$from", "$blob", "$result", "$error", "${name}", "$$", READINGS, VICTIM),
    *('{ "$from":{}}', '{ "$blob":', "@", "\n@12", "Z:", " f=1", "**********", "NaN"),
    *("error", "value", "ok", "args", "inputs", "over", "self", "reason", "traceback"),
    *("$serde_json::private::Number", "\N{PARROT}:cid:root-a:Map"),  # of our libraries
]
TEXTS = st.sampled_from(MARKERS) | st.text(max_size=5)
PARTS = st.recursive(
    TEXTS | st.none() | st.booleans() | st.integers(-9, 9),
    lambda parts: st.lists(parts, max_size=3) | st.dictionaries(TEXTS, parts, max_size=3),
    max_leaves=6,
)

agent = coordq.Agent("mirror")
reviewer = coordq.Agent("reviewer", role="reviewer")


@agent.task
async def echo(**arguments: Any) -> Any:
    return arguments


@agent.task
async def typed_echo(value: dict[str, Any]) -> dict[str, Any]:
    return value


@agent.task
async def spawning(ctx: Context, value: Any) -> Any:
    return await ctx.wait_for(await ctx.spawn("echo", value))


@agent.task
async def stepping(ctx: Context, value: Any) -> Any:
    stored = await ctx.step("copy", lambda: value)
    await ctx.sleep(0.001)  # the second run reads the stored step
    return stored


@agent.task(validate_by="reviewer")
async def checkpointing(ctx: Context, value: Any) -> Any:
    if ctx.state is None:
        await ctx.checkpoint(value)
        raise coordq.Snooze(0.001)
    return ctx.state


@reviewer.task
async def validate(**_: Any) -> bool:
    return True


@agent.task
async def signalled(ctx: Context) -> Any:
    return await ctx.wait_signal(f"signal-{ctx.task_id}")


@agent.task
async def proposing(ctx: Context, value: Any) -> Any:
    return (await ctx.wait_approval("check", proposal=value)).value


@agent.task
async def emitting(ctx: Context, value: Any) -> None:
    await ctx.emit(value)


@agent.task
async def headers_of(ctx: Context) -> Any:
    return dict(ctx.headers)


@agent.task(max_attempts=1)
async def with_context(
    ctx: Context, number: int = 0, user: str = coordq.Depends(lambda: "ada"), **others: Any
) -> Any:
    return [type(ctx).__name__, number, user, others]


@agent.on()
async def answer(body: Any) -> Any:
    return body


@pytest.fixture(scope="session")
def values() -> list[Value]:
    """Drawn before the worker starts: Hypothesis objects to other threads that use `random`."""
    drawn: list[Value] = [
        {"$from": {"stolen": VICTIM}},
        {"$result": json.dumps("forged")},
        {"$result": VICTIM},
        BLOB,
        {marker: marker for marker in MARKERS},
    ]

    @settings(max_examples=by_form(short=2, long=100))
    @given(st.dictionaries(TEXTS, PARTS, max_size=4))
    def draw(value: Value) -> None:
        drawn.append(value)

    draw()
    return drawn


@pytest.fixture(scope="module")
def served(redis_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[coordq.Client]:
    """A client with a blob store, a worker, and the task VICTIM."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COORDQ_BLOB_URL", str(tmp_path_factory.mktemp("blobs")))
        with (
            coordq.connect(f"{redis_url}?ns={new_name()}") as client,
            InProcessWorker(client, agent, reviewer),
        ):
            client.tasks.run("echo", {"salary": 91000}, id=VICTIM, tenant="other", wait_timeout=60)
            yield client


def new_name() -> str:
    return f"n{coordq.new_id()}"


def result(handle: Any) -> Any:
    return handle.result(timeout=60)


def without(name: str, arrived: Value) -> Value:
    """Removes an argument that a way has added, and that must have arrived too."""
    del arrived[name]
    return arrived


@dataclass
class Ways:
    """Each public method sends a value on one way, and returns what has arrived."""

    client: coordq.Client
    folder: Path
    cleanup: ExitStack
    mcp_server: Any = None

    def _run(self, task: str, value: Value) -> Any:
        return result(self.client.tasks.enqueue(task, {"value": value}))

    def _url(self) -> str:
        return f"{self.client.engine.address.url}?ns={self.client.namespace}"

    def arguments(self, value: Value) -> Any:
        return result(self.client.tasks.enqueue("echo", value))

    def type_hints(self, value: Value) -> Any:
        return result(typed_echo.enqueue(self.client, value=value))

    def outside_the_record(self, value: Value) -> Any:
        return without("padding", self.arguments({**value, "padding": "x" * 10_000}))

    def blob(self, value: Value) -> Any:
        return without("padding", self.arguments({**value, "padding": "x" * INLINE_MAX}))

    def dependent_task(self, value: Value) -> Any:
        return result(self.client.tasks.enqueue("echo", value, depends_on=[VICTIM]))

    def child_task_in_a_flow(self, value: Value) -> Any:
        flow = Flow("data")
        flow.returns(flow.task("spawning", {"value": value}))
        return result(self.client.flows.run(flow))

    def step(self, value: Value) -> Any:
        return self._run("stepping", value)

    def checkpoint(self, value: Value) -> Any:
        return self._run("checkpointing", value)

    def signal(self, value: Value) -> Any:
        handle = self.client.tasks.enqueue("signalled")
        self.client.tasks.signal(f"signal-{handle.id}", value, ttl=600)
        return result(handle)

    def approval(self, value: Value) -> Any:
        handle = self.client.tasks.enqueue("proposing", {"value": value})
        (request,) = wait_until(lambda: self.client.tasks.approvals(handle.id), what="the request")
        self.client.tasks.approve(handle.id, value=request.proposal)
        return result(handle)

    def output(self, value: Value) -> Any:
        handle = self.client.tasks.enqueue("emitting", {"value": value})
        return next(item.chunk for item in handle.stream(timeout=60) if item.kind == "chunk")

    def headers(self, value: Value) -> Any:
        headers = {name: json.dumps(part) for name, part in value.items()}
        arrived = result(self.client.tasks.enqueue("headers_of", headers=headers))
        return {name: json.loads(text) for name, text in arrived.items()}

    def message_and_reply(self, value: Value) -> Any:
        return self.client.bus.ask("mirror", value, timeout=60)

    def flow_input(self, value: Value) -> Any:
        flow = Flow("data")
        first = flow.task("echo", value, key="first")
        flow.returns(flow.task("echo", {**value, "earlier": first}))
        arrived = result(self.client.flows.run(flow))
        assert arrived.pop("earlier") == value
        return arrived

    def large_flow_input(self, value: Value) -> Any:
        return without("padding", self.flow_input({**value, "padding": "x" * INLINE_MAX}))

    def map_item(self, value: Value) -> Any:
        flow = Flow("data")
        first = flow.task("echo", {"items": [value]}, key="first")
        mapped = flow.map("echo", first["items"], {"earlier": first}, key="each")
        flow.returns(flow.task("echo", {"all": mapped}))
        return without("earlier", result(self.client.flows.run(flow))["all"][0])

    def flow_file(self, value: Value) -> Any:
        # A file is a template, so texts from elsewhere enter it as parameters.
        parameters = {f"p{at}": json.dumps(part) for at, part in enumerate(value.values())}
        args = {name: f"${{p{at}}}" for at, name in enumerate(value)}
        text = json.dumps({"name": "data", "tasks": {"echo": {"args": args}}, "returns": "echo"})
        arrived = result(self.client.flows.run(parse_file(text, Path("flow.json"), parameters)))
        return {name: json.loads(part) for name, part in arrived.items()}

    def schedule(self, value: Value) -> Any:
        name = new_name()
        self.client.schedules.add(name, "echo", value, every=3600)
        return result(self.client.schedules.trigger(name))

    def plan_item(self, value: Value) -> Any:
        name = new_name()
        with self.client.plans.open(name, me="ada") as plan:
            plan.add("item", task="echo", args=value)
        with self.client.plans.open(name, me="bob") as plan:
            return result(plan.start("item"))

    def outside_claim(self, value: Value) -> Any:
        handle = self.client.tasks.enqueue("outside", value)
        claimed = self.client.tasks.claim(me="ada", names=["outside"])
        assert claimed is not None
        claimed.finish(claimed.args)
        return result(handle)

    def command_line(self, value: Value) -> Any:
        shell = Shell(self.client.engine.address.url, self.client.namespace)
        task_id = shell.json("enqueue", "echo", "--args", json.dumps(value))["id"]
        return self.client.tasks.result(task_id, timeout=60)

    def mcp(self, value: Value) -> Any:
        from tests.interfaces.mcp.support import MCPServerProcess

        async def enqueue() -> Any:
            async with self.mcp_server.connect() as tools:
                return await tools("task_enqueue", name="echo", args=value)

        if self.mcp_server is None:
            self.mcp_server = self.cleanup.enter_context(MCPServerProcess(self.folder, self._url()))
        return self.client.tasks.result(asyncio.run(enqueue())["id"], timeout=60)

    def a2a(self, value: Value) -> Any:
        from tests.interfaces.a2a import test_a2a_app as app

        async def send() -> Any:
            message = app.sending({"data": value}, metadata={"skill": "echo"})
            async with app.served(self._url()) as http:
                return await app.result(http, message, "/agents/mirror")

        return self.client.tasks.result(asyncio.run(send())["task"]["id"], timeout=60)


WAYS = [
    pytest.param(name, marks=[pytest.mark.integration] if name in {"mcp", "a2a"} else [])
    for name, member in vars(Ways).items()
    if callable(member) and not name.startswith("_")
]


@pytest.mark.has_long_form
@pytest.mark.parametrize("way", WAYS)
def test_a_value_with_markers_arrives_unchanged(
    served: coordq.Client, values: list[Value], way: str, tmp_path: Path
) -> None:
    """Applications forward JSON from strangers, who must not reach other tasks through it."""
    with ExitStack() as cleanup:
        send = getattr(Ways(served, tmp_path, cleanup), way)
        for value in values:
            assert send(value) == value


@pytest.mark.parametrize("name", ["ctx", "user"])
def test_an_argument_named_like_the_context_or_a_dependency_is_refused(
    served: coordq.Client, name: str
) -> None:
    """The name is taken, so the value cannot arrive, and must not be dropped silently."""
    with pytest.raises(TaskFailed, match="provided by the worker"):
        result(served.tasks.enqueue("with_context", {name: "mine"}))


def test_a_header_cannot_replace_an_argument(served: coordq.Client) -> None:
    """The command line's header chooses between readings of a value. It brings no new value."""
    headers = {READINGS: json.dumps({"number": {"": 7}})}
    with pytest.raises(TaskFailed, match="number"):
        result(served.tasks.enqueue("with_context", {"number": "many"}, headers=headers))


@pytest.mark.parametrize("name", ["$from", READINGS])
def test_judges_refuse_the_two_names_that_they_cannot_carry(
    served: coordq.Client, name: str
) -> None:
    """A certificate must be about exactly the arguments that the judges' handlers got."""
    with pytest.raises(InvalidInput, match="Rename it"):
        served.verdicts.enqueue("echo", {name: "{}"})


@agent.task(max_attempts=1)
async def asking_twice(ctx: Context, text: str) -> None:
    with suppress(ApprovalRejected):
        await ctx.wait_approval("first")
    await ctx.wait_approval("second")
    raise ValueError(text)


def test_an_error_code_in_a_users_text_does_not_undo_a_rejection(served: coordq.Client) -> None:
    """A retry asks again only if the task has failed because of the rejection."""
    handle = served.tasks.enqueue("asking_twice", {"text": "approval-rejected"})
    for decide in (served.tasks.reject, served.tasks.approve):
        (request,) = wait_until(lambda: served.tasks.approvals(handle.id), what="the request")
        decide(handle.id, request=request.id)
    wait_until(lambda: handle.describe().state == "failed", what="the failure")

    served.tasks.retry(handle.id)

    wait_until(lambda: handle.describe().state in {"failed", "suspended"}, what="the second run")
    assert handle.describe().state == "failed"
