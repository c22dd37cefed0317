"""A Pydantic AI agent inside a task pays for each model call and tool call once."""

from __future__ import annotations

import asyncio
import json
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from datetime import date, time
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, HttpUrl, SecretStr

import coordq
from coordq import Client, Context
from coordq.errors import TaskFailed
from coordq.integrations.agent_core.provider_errors import FREE_WAITS_MAX
from coordq.testing import FakeContext, InProcessWorker
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

pytest.importorskip("pydantic_ai")

from pydantic_ai import (
    Agent,
    BinaryContent,
    FunctionToolset,
    ModelHTTPError,
    ModelResponse,
    ModelRetry,
    PromptedOutput,
    RequestUsage,
    RunContext,
    TextOutput,
    TextPart,
    ToolCallPart,
    ToolReturn,
    UsageLimits,
)
from pydantic_ai.capabilities import LocalWorkspace, ModelFallback
from pydantic_ai.exceptions import ModelOverloadedError
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.toolsets import DynamicToolset

from coordq.integrations.pydantic_ai import CoordqDurability

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]

tasks = coordq.Agent("service")
paid: list[str] = []
deployed: list[Callable[[Any], Awaitable[Any]]] = []


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
async def run(ctx: Context) -> Any:
    return await deployed[0](ctx)


@tasks.task
async def run_with_secret(password: str) -> Any:
    return await deployed[0](password)


@tasks.task
async def double(n: int) -> int:
    paid.append(f"double {n}")
    return 2 * n


@pytest.fixture(autouse=True)
def worker(client: Client) -> Iterator[None]:
    paid.clear()
    with InProcessWorker(client, tasks):
        yield


def model(*calls: tuple[str, int]) -> FunctionModel:
    """Makes the calls together. Then it answers with the prompt or their results, and a number."""

    async def stream(messages: list[Any], _info: Any) -> AsyncIterator[Any]:
        paid.append("model")
        number = len(paid)
        if calls and len(messages) == 1:
            for i, (tool, n) in enumerate(calls):
                yield {i: DeltaToolCall(tool, json.dumps({"n": n}), tool_call_id=f"c{i}")}
        else:
            yield " ".join(str(part.content) for part in messages[-1].parts)
            yield f" ({number})"

    return FunctionModel(stream_function=stream)


def new_agent(*calls: tuple[str, int], name: str = "writer", **options: Any) -> Agent[Any, str]:
    agent = Agent(model(*calls), name=name, capabilities=[CoordqDurability(**options)])

    @agent.tool_plain
    async def search(n: int) -> str:
        paid.append(f"search {n}")
        return f"found {n}"

    @agent.tool_plain(requires_approval=True)
    def delete(n: int) -> str:
        paid.append(f"delete {n}")
        return f"deleted {n}"

    return agent


def start(client: Client, handler: Callable[[Any], Awaitable[Any]]) -> Any:
    deployed[:] = [handler]
    return client.tasks.enqueue("run")


def replayed(client: Client, handler: Callable[[Any], Awaitable[Any]]) -> tuple[Any, Any]:
    """Runs a handler twice in one task, which must give the same. Returns that and the handle."""
    results = []

    async def twice(ctx: Context) -> None:
        results.append(await handler(ctx))
        if ctx.attempt == 1:
            raise coordq.Retry

    handle = start(client, twice)
    handle.result(60)
    assert results == [results[0]] * 2
    return results[0], handle


async def output(agent: Agent[Any, str], prompt: str = "hello", **options: Any) -> str:
    return str((await agent.run(prompt, **options)).output)


def next_request(client: Client, task_id: str) -> coordq.ApprovalRequest:
    return wait_until(lambda: client.tasks.approvals(task_id), what="a request")[0]


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("data", [b"hello", b"\x89PNG\xff"])
def test_bytes_in_the_result_of_a_tool_are_preserved(client: Client, data: bytes) -> None:
    """Pydantic AI encodes valid UTF-8 differently from other bytes."""
    nested = {"parts": [data, "hello", BinaryContent(data, media_type="image/png")]}
    returned = [data, nested, ToolReturn(data, metadata={"raw": data})]
    agent = new_agent(("download", 0), ("download", 1), ("download", 2))

    @agent.tool_plain
    def download(n: int) -> Any:
        return returned[n]

    async def handler(_: Context) -> Any:
        parts: Any = (await agent.run("hello")).all_messages()[2].parts
        *plain, image = parts[1].content["parts"]
        return parts[0].content, plain, image.data, parts[2].content, parts[2].metadata

    result, _ = replayed(client, handler)

    assert result == (data, [data, "hello"], data, data, {"raw": data})


def test_model_calls_and_parallel_tool_calls_are_paid_once(client: Client) -> None:
    """The keys are spelled out, because tasks that wait across an upgrade depend on them."""
    agent = new_agent(("search", 1), ("search", 2), cost=lambda _: 7)

    answer, handle = replayed(client, lambda _: output(agent))

    assert answer == "found 1 found 2 (4)"
    assert sorted(paid) == ["model", "model", "search 1", "search 2"]
    assert {step.key: step.cost for step in client.tasks.steps(handle.id)} == {
        "writer/1/model": 7,
        "writer/1/search[c0]": 0,
        "writer/1/search[c1]": 0,
        "writer/2/model": 7,
    }


def test_text_is_emitted_once_and_a_handler_gets_the_events_too(client: Client) -> None:
    """Also a handler that stops reading must not cut the text."""
    seen = []

    async def first_event(_run: Any, events: Any) -> None:
        seen.append((await anext(events)).event_kind)

    agent = new_agent(("search", 1), event_stream_handler=first_event)

    answer, handle = replayed(client, lambda _: output(agent))

    assert "".join(item.chunk or "" for item in handle.stream()) == answer
    assert seen == ["part_start", "function_tool_call", "function_tool_result", "part_start"]


@pytest.mark.parametrize("emit", [False, True])
def test_an_event_handlers_changes_to_deps_are_restored(client: Client, *, emit: bool) -> None:
    """A replay skips the handler together with its steps."""

    async def note_events(run: RunContext[Any], events: Any) -> None:
        async for event in events:
            run.deps["seen"].append(event.event_kind)

    agent = new_agent(("search", 1), ("search", 2), event_stream_handler=note_events, emit=emit)

    async def handler(_ctx: Context) -> list[str]:
        seen: list[str] = []
        await agent.run("hello", deps={"seen": seen})
        return seen

    seen, _ = replayed(client, handler)

    assert seen.count("part_start") == 3
    assert seen.count("function_tool_result") == 2


def test_an_event_handlers_changes_to_its_closure_are_restored(client: Client) -> None:
    async def handler(_ctx: Context) -> list[str]:
        seen: list[str] = []

        async def note_events(_run: Any, events: Any) -> None:
            seen.extend([event.event_kind async for event in events])

        await new_agent(("search", 1), event_stream_handler=note_events).run("hello")
        return seen

    seen, _ = replayed(client, handler)

    assert (seen.count("part_start"), seen.count("function_tool_result")) == (2, 1)


def test_changes_through_a_callback_in_deps_are_restored(client: Client) -> None:
    agent = new_agent(("note", 1))

    @agent.tool
    def note(run: RunContext[Any], n: int) -> None:
        run.deps["on_note"](n)

    async def handler(_ctx: Context) -> list[int]:
        notes: list[int] = []
        await agent.run("hello", deps={"on_note": notes.append})
        return notes

    assert replayed(client, handler)[0] == [1]


def test_a_tool_whose_own_model_is_always_told_to_wait_ends(client: Client) -> None:
    agent = new_agent(("delegate", 1))

    @agent.tool_plain
    async def delegate(n: int) -> int:
        paid.append("delegate")
        if paid.count("delegate") > 2 * FREE_WAITS_MAX:
            return n
        raise ModelHTTPError(429, "busy", headers={"retry-after": "0.001"})

    with pytest.raises(TaskFailed, match="429"):
        replayed(client, lambda _: output(agent))

    assert paid.count("delegate") == FREE_WAITS_MAX + 3


@pytest.mark.parametrize("toolset_id", [None, "extra"])
def test_function_tools_that_are_given_to_a_run_are_steps(
    client: Client, toolset_id: str | None
) -> None:
    """Capabilities such as those of pydantic-deep create their toolsets for each run."""
    agent = new_agent(("search", 1), ("buy", 2))

    def buy(n: int) -> str:
        paid.append(f"buy {n}")
        return f"bought {n}"

    async def handler(_ctx: Context) -> str:
        return await output(agent, toolsets=[FunctionToolset([buy], id=toolset_id)])

    answer, _ = replayed(client, handler)

    assert answer.startswith("found 1 bought 2")
    assert sorted(paid) == ["buy 2", "model", "model", "search 1"]


def test_a_dynamic_toolset_that_is_given_to_a_run_fails_without_retries(client: Client) -> None:
    """Each attempt would get the same error."""

    async def handler(_ctx: Context) -> str:
        paid.append("attempt")
        return await output(new_agent(), toolsets=[DynamicToolset(lambda _: None, id="late")])

    with pytest.raises(TaskFailed, match=r"(?s)cannot be added at runtime.*durable_models"):
        start(client, handler).result(60)

    assert paid == ["attempt"]


@pytest.mark.parametrize(("events", "is_step"), [(True, True), (True, False), (False, True)])
def test_the_events_that_tools_return_are_streamed_once(
    client: Client, *, events: bool, is_step: bool
) -> None:
    """An AG-UI agent shares its state this way. JSON that only looks like an event is data."""
    ag_ui = pytest.importorskip("ag_ui.core")
    agent = new_agent(("share", 0), ("share", 1), ("share", 2), events=events)

    @agent.tool_plain(durable=is_step, sequential=True)
    async def share(n: int) -> Any:
        event = ag_ui.StateSnapshotEvent(snapshot={"n": n})
        lookalike = event.model_dump(mode="json")
        return [event, ToolReturn("shared", metadata=[event]), lookalike][n]

    _, handle = replayed(client, lambda _: output(agent))

    chunks = [item.chunk for item in handle.stream() if isinstance(item.chunk, dict)]
    states = [chunk["snapshot"] for chunk in chunks if chunk["type"] == "STATE_SNAPSHOT"]
    assert states == ([{"n": 0}, {"n": 1}] if events else [])


def test_a_tool_that_is_no_step_works_outside_a_task() -> None:
    """The same agent is also used in scripts and tests."""
    agent = Agent("test", name="writer", capabilities=[CoordqDurability()])

    @agent.tool_plain(durable=False)
    async def greet() -> str:
        return "hi"

    assert asyncio.run(output(agent)) == '{"greet":"hi"}'


def test_outside_a_task_it_is_a_plain_agent() -> None:
    """It does not even ask the model to stream, which this one cannot."""
    plain = FunctionModel(lambda *_: ModelResponse([TextPart("hi")]))
    agent = Agent(plain, name="writer", capabilities=[CoordqDurability()])

    assert asyncio.run(output(agent)) == "hi"


@pytest.mark.parametrize(
    ("value", "calls", "told"),
    [
        ({"tool": "delete", "args": {"n": 5}}, ["delete 5"], "deleted 5"),
        ({"n": 5}, [], "asks for this change: {'n': 5}"),
    ],
)
def test_a_call_that_the_reviewer_has_edited_never_runs_as_proposed(
    client: Client, value: Any, calls: list[str], told: str
) -> None:
    """An edited proposal gives the arguments, and any other value goes to the model."""
    agent = new_agent(("delete", 1))
    handle = start(client, lambda _: output(agent))

    client.tasks.approve(handle.id, request=next_request(client, handle.id).id, value=value)

    assert told in handle.result(60)
    assert paid == ["model", *calls, "model"]


def test_the_model_gets_the_note_of_a_rejection_but_not_the_reviewer(client: Client) -> None:
    """It may repeat to the customer whatever it is told."""
    agent = new_agent(("delete", 1))
    handle = start(client, lambda _: output(agent))
    next_request(client, handle.id)

    client.tasks.reject(handle.id, by="ann@example.com", note="Keep it.")

    assert handle.result(60) == "The call did not run. The reviewer rejected it: Keep it. (2)"


class Payment(BaseModel):
    n: int
    reference: UUID = Field(default_factory=uuid4)


def test_a_random_default_cannot_be_approved(client: Client) -> None:
    """Each replay would have another proposal, and ask the person again without end."""
    agent = new_agent(("pay", 1))

    @agent.tool_plain(requires_approval=True)
    def pay(payment: Payment) -> None: ...

    handle = start(client, lambda _: output(agent))
    wait_until(lambda: handle.describe().state in {"suspended", "failed"})

    assert "argument 'payment' of the tool 'pay'" in str(handle.describe().error)
    assert handle.describe().attempt == 1


def test_a_test_replaces_the_model_by_its_name(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guide recommends this, because `agent.override` does not reach the worker's thread."""
    agent = Agent(model(), name="writer", capabilities=[CoordqDurability()])
    monkeypatch.setattr(agent, "model", "test")

    assert start(client, lambda _: output(agent)).result(60)
    assert paid == []


def test_parallel_tools_wait_for_tasks_beside_a_running_step(client: Client) -> None:
    """A wait ends the run, and must neither lose the other tool's result nor cost an attempt."""
    agent = new_agent(("delegate", 1), ("search", 2), ("delegate", 3))

    @agent.tool(durable=False)
    async def delegate(run: RunContext[Context], n: int) -> Any:
        return await run.deps.wait_for(await run.deps.spawn(double, {"n": n}, key=f"double {n}"))

    handle = start(client, lambda ctx: output(agent, deps=ctx))

    assert handle.result(60) == "2 found 2 6 (5)"
    assert sorted(paid) == ["double 1", "double 3", "model", "model", "search 2"]
    assert handle.describe().attempt == 1


@pytest.mark.parametrize("durable", [True, False])
def test_agents_inside_parallel_tools_have_steps_of_their_own(
    client: Client, *, durable: bool
) -> None:
    """Their tokens are spent too, whether or not the tool is a step."""
    agent, helper = new_agent(("ask", 1), ("ask", 2)), new_agent(name="helper")

    @agent.tool_plain(durable=durable)
    async def ask(n: int) -> str:
        return (await output(helper, f"question {n}")).partition(" (")[0]

    answer, handle = replayed(client, lambda _: output(agent))

    assert answer == "question 1 question 2 (4)"
    assert len([step for step in client.tasks.steps(handle.id) if step.cost]) == len(paid) == 4


def test_runs_in_sequence_and_in_parallel_keep_their_own_answers(client: Client) -> None:
    """The second attempt starts the parallel ones in the opposite order."""
    agent = new_agent()

    async def handler(ctx: Context) -> list[str]:
        topics = "cd" if ctx.attempt == 1 else "dc"
        runs = [output(agent, topic, run_id=topic * 300) for topic in topics]
        answers = dict(zip(topics, await asyncio.gather(*runs), strict=True))
        return [await output(agent, "a"), await output(agent, "b"), answers["c"], answers["d"]]

    answers, _ = replayed(client, handler)

    assert [answer[0] for answer in answers] == list("abcd")
    assert len(paid) == 4


def test_the_answer_of_a_fallback_stays_when_the_first_model_is_back(client: Client) -> None:
    """Otherwise later steps would be replayed into another conversation."""

    async def down_at_first(*_: Any) -> AsyncIterator[str]:
        paid.append("first model")
        if len(paid) == 1:
            raise ModelHTTPError(503, "first")
        yield "another answer"

    second = model()
    capabilities: Any = [ModelFallback(second), CoordqDurability(models={"second": second})]
    agent = Agent(FunctionModel(stream_function=down_at_first), name="a", capabilities=capabilities)

    answer, _ = replayed(client, lambda _: output(agent))

    assert (answer, paid) == ("hello (2)", ["first model", "model"])


@pytest.mark.parametrize("first_is", ["the agent's", "the run's", "listed too", "only listed"])
def test_a_fallback_takes_over_at_once_and_only_the_last_model_is_retried(
    client: Client, first_is: str
) -> None:
    """Users should not wait for the retries of a model that is down."""

    def down(name: str) -> FunctionModel:
        async def answer(*_: Any) -> ModelResponse:
            paid.append(name)
            raise ModelHTTPError(503, name)

        return FunctionModel(answer, model_name=name)

    models = {name: down(name) for name in "abc"}
    first, *others = models.values()
    fallback: Any = ModelFallback(*(models.values() if "listed" in first_is else others))
    capabilities = [fallback, CoordqDurability(emit=False, models=models)]
    own = first if first_is in {"the agent's", "listed too"} else None
    agent = Agent(own, name="a", capabilities=capabilities)
    options: dict[str, Any] = {"model": "a"} if first_is == "the run's" else {}

    with pytest.raises(TaskFailed):
        start(client, lambda _: output(agent, **options)).result(60)

    assert paid == ["a", "b", "c", "c", "c"]


def test_instructions_and_the_handler_can_use_the_workspace(client: Client, tmp_path: Path) -> None:
    """Coding agents read their rules from it. A replay gets the text from before a change."""
    (tmp_path / "a").write_text("Be brief.")
    (tmp_path / "b").write_text("Be kind.")
    capabilities: Any = [LocalWorkspace(tmp_path), CoordqDurability()]
    agent = Agent(model(), name="coder", capabilities=capabilities)

    @agent.instructions
    async def rules(run: RunContext[Any]) -> str:
        return " ".join(await asyncio.gather(*map(run.workspace.read_text, "ab")))

    async def handler(_: Context) -> tuple[str, str]:
        result: Any = await agent.run("hello")
        await result.workspace.write_text("a", "Changed.")
        return result.all_messages()[0].instructions, await result.workspace.read_text("a")

    assert replayed(client, handler)[0] == ("Be brief. Be kind.", "Changed.")


def test_no_tool_runs_after_the_workspace_was_lost(client: Client, tmp_path: Path) -> None:
    """A file tool would only tell the model, and the task would succeed without its files."""
    folder = tmp_path / "files"
    folder.mkdir()

    async def lose_files(n: int) -> None:
        paid.append(f"tool {n}")
        folder.rmdir()
        raise coordq.Retry

    async def handler(_: Context) -> str:
        capabilities: Any = [LocalWorkspace(folder), CoordqDurability()]
        calling = model(("lose_files", 1))
        return await output(Agent(calling, name="a", tools=[lose_files], capabilities=capabilities))

    with pytest.raises(TaskFailed, match="workspace that this worker cannot reach"):
        start(client, handler).result(60)

    assert paid == ["model", "tool 1"]


@pytest.mark.parametrize("method", ["run_stream", "run_stream_events", "iter"])
def test_the_other_ways_to_run_an_agent_are_replayed_too(client: Client, method: str) -> None:
    """They call the model from other asyncio tasks than `run` does."""
    agent = new_agent(("delete", 1))

    async def handler(_ctx: Context) -> None:
        for run_id in "ab" if method == "run_stream_events" else (None, None):
            async with getattr(agent, method)("hello", run_id=run_id) as running:
                async for _ in running.stream_text() if method == "run_stream" else running:
                    pass

    handle = start(client, handler)
    for _ in range(2):
        client.tasks.approve(handle.id, request=next_request(client, handle.id).id)

    handle.result(60)
    assert (paid, handle.describe().attempt) == (["model", "delete 1", "model"] * 2, 1)


async def in_parallel_without_ids(_ctx: Context) -> Any:
    agent = new_agent()
    return await asyncio.gather(output(agent, "a"), output(agent, "a"))


async def over_its_limit(_ctx: Context) -> str:
    return await output(new_agent(("search", 1)), usage_limits=UsageLimits(request_limit=1))


async def with_a_result_that_is_no_json(_ctx: Context) -> str:
    agent = new_agent(("opaque", 1))

    @agent.tool_plain
    def opaque(n: int) -> Any:
        return [n, object()]

    return await output(agent)


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (in_parallel_without_ids, "run_id="),
        (over_its_limit, "request_limit"),
        (with_a_result_that_is_no_json, "JSON"),
    ],
)
def test_what_a_retry_cannot_cure_ends_the_task(client: Client, handler: Any, message: str) -> None:
    """Each later attempt would replay the same steps, and fail in the same way."""
    handle = start(client, handler)

    with pytest.raises(TaskFailed, match=message):
        handle.result(60)
    assert handle.describe().attempt == 1


def test_a_tool_that_waits_is_told_how_to_declare_it(client: Client) -> None:
    """A tool is a step, in which no wait is possible, so the error must name the way out."""
    agent = Agent(model(("nap", 1)), name="a", deps_type=Context, capabilities=[CoordqDurability()])

    @agent.tool
    async def nap(run: RunContext[Context], n: int) -> None:
        await run.deps.sleep(n)

    with pytest.raises(TaskFailed, match=r"inside-step.*The tool 'nap'.*durable=False"):
        start(client, lambda ctx: output(agent, deps=ctx)).result(60)


# -- failures ------------------------------------------------------------------------------------


def failing(name: str, *statuses: int) -> FunctionModel:
    """Fails with each of the HTTP statuses in turn, and then answers with its name."""

    async def stream(*_: Any) -> AsyncIterator[str]:
        paid.append(name)
        for status in statuses[paid.count(name) - 1 :]:
            headers = {"retry-after-ms": "1"} if status == 429 else {}
            raise ModelHTTPError(status, name, headers=headers)
        yield name

    return FunctionModel(stream_function=stream, model_name=name)


@pytest.mark.parametrize(
    ("fallback", "first", "second", "calls", "answer"),
    [
        ("none", [503] * 2, [], "aaa", "a"),
        ("none", [401], [], "a", "ModelHTTPError"),
        ("capability", [429], [503] * 2, "abbb", "b"),
        ("capability", [503], [429] * 3, "abbbb", "b"),
        ("capability", [503], [503] * 3, "abbb", "FallbackExceptionGroup"),
        ("capability with both", [503], [503], "abb", "b"),
        ("capability for other errors", [503], [], "aa", "a"),
        ("model", [503], [], "ab", "b"),
        ("model", [429] * 3, [429] * 3, "abababa", "a"),
        ("model", [401], [400], "ab", "FallbackExceptionGroup"),
    ],
)
def test_a_model_is_retried_unless_another_takes_over_or_it_is_useless(
    client: Client, *, fallback: str, first: list[int], second: list[int], calls: str, answer: str
) -> None:
    """A step has three attempts here, and a rate limit uses up none."""
    a, b = failing("a", *first), failing("b", *second)
    setups: dict[str, Any] = {
        "none": [a],
        "capability": [a, ModelFallback(b)],
        "capability with both": [a, ModelFallback(a, b)],
        "capability for other errors": [a, ModelFallback(b, fallback_on=(KeyError,))],
        "model": [FallbackModel(a, b)],
    }
    main, *others = setups[fallback]
    agent = Agent(main, name="x", capabilities=[*others, CoordqDurability(models={"b": b})])

    async def handler(_ctx: Context) -> str:
        try:
            return await output(agent)
        except (ModelHTTPError, ExceptionGroup) as error:
            return type(error).__name__

    assert (replayed(client, handler)[0], "".join(paid)) == (answer, calls)


def test_the_error_of_a_provider_keeps_its_category_and_its_status(client: Client) -> None:
    """Its class has the same name as the category, which alone is no ModelHTTPError."""

    async def overloaded(*_: Any) -> ModelResponse:
        raise ModelHTTPError.for_category(ModelOverloadedError, status_code=529, model_name="a")

    agent = Agent(FunctionModel(overloaded), name="a", capabilities=[CoordqDurability(emit=False)])

    async def handler(_ctx: Context) -> Any:
        try:
            return await output(agent)
        except ModelHTTPError as error:
            return error.status_code, isinstance(error, ModelOverloadedError)

    assert replayed(client, handler)[0] == (529, True)


@pytest.mark.parametrize("has_handler", [False, True])
def test_parallel_tools_are_retried_each_by_itself(client: Client, *, has_handler: bool) -> None:
    """They end in another order than they began, and their events are steps too."""

    async def read_slowly(_run: Any, events: Any) -> None:
        async for _ in events:
            await asyncio.sleep(0.005)

    calls = [("flaky", n) for n in range(8)]
    agent = new_agent(*calls, event_stream_handler=read_slowly if has_handler else None)

    @agent.tool_plain
    async def flaky(n: int) -> int:
        paid.append(f"flaky {n}")
        await asyncio.sleep((8 - n) / 1000)
        if n == 7:
            raise ModelRetry("no")
        if n < 3 and paid.count(f"flaky {n}") <= n:
            raise ConnectionError
        return n

    answer, _ = replayed(client, lambda _: output(agent))

    assert answer.startswith("0 1 2 3 4 5 6 no")
    assert [paid.count(f"flaky {n}") for n in range(8)] == [1, 2, 3, 1, 1, 1, 1, 1]


@pytest.mark.parametrize("method", ["run_stream", "run_stream_events", "iter"])
def test_the_other_ways_to_run_an_agent_retry_the_model(client: Client, method: str) -> None:
    """The exception that ends the run has to pass through their asyncio tasks."""
    agent = Agent(failing("a", 503, 429), name="a", capabilities=[CoordqDurability()])

    async def handler(_ctx: Context) -> None:
        async with getattr(agent, method)("hello") as running:
            async for _ in running.stream_text() if method == "run_stream" else running:
                pass

    replayed(client, handler)

    assert paid == ["a"] * 3


class WithoutUsage(FunctionModel):
    async def request(self, *_: Any, **__: Any) -> ModelResponse:
        return ModelResponse([TextPart("hi")], usage=RequestUsage())


@pytest.mark.parametrize("budget", [None, 100])
def test_a_model_without_usage_is_estimated_with_a_warning_under_a_budget(
    client: Client, caplog: pytest.LogCaptureFixture, budget: Any
) -> None:
    """Otherwise its owner would take the estimate for an exact count."""
    silent = WithoutUsage(lambda *_: ModelResponse([]))
    agent = Agent(silent, name="a", capabilities=[CoordqDurability(emit=False)])
    deployed[:] = [lambda _: output(agent)]

    client.tasks.enqueue("run", budget=budget).result(60)

    assert caplog.text.count("reports no usage") == bool(budget)


def test_a_price_without_usage_charges_an_estimate_to_the_limit(client: Client) -> None:
    """Counting no tokens would turn the limit off."""
    client.limits.set("model", quota="100000/365days")
    durability = CoordqDurability(emit=False, limits=["model"], cost=lambda _: 0.25)
    agent = Agent(WithoutUsage(lambda *_: ModelResponse([])), name="a", capabilities=[durability])
    deployed[:] = [lambda _: output(agent)]

    handle = client.tasks.enqueue("run", budget=2)
    handle.result(60)

    assert client.tasks.budgets(handle.id)[0].spent == 0.25
    assert 0 < client.limits.get("model").spent < 100


# -- output functions ----------------------------------------------------------------------------


@dataclass
class Ticket:
    """What the output functions return."""

    number: int


def open_tickets(title: str) -> list[Ticket]:
    paid.append(title)
    if len(paid) == 1:
        raise ModelRetry("be brief")
    if len(paid) == 2:
        raise ConnectionError
    return [Ticket(len(paid))]


@pytest.mark.parametrize(
    ("output_type", "part"),
    [
        (open_tickets, ToolCallPart("final_result", {"title": "t"}, "c0")),
        (TextOutput(open_tickets), TextPart("t")),
        (
            PromptedOutput[Any]([Ticket, open_tickets]),
            TextPart('{"result": {"kind": "open_tickets", "data": {"title": "t"}}}'),
        ),
    ],
    ids=["tool", "text", "union"],
)
def test_an_output_function_is_a_step(client: Client, output_type: Any, part: Any) -> None:
    """Its result keeps its type. ModelRetry goes to the model, and another error is retried."""
    told = []

    async def answer(messages: list[Any], _info: Any) -> ModelResponse:
        told.append(str(messages[-1].parts[-1].content))
        return ModelResponse([part])

    agent = Agent(FunctionModel(answer), name="a", capabilities=[CoordqDurability(emit=False)])

    async def handler(_ctx: Context) -> Any:
        return (await agent.run("hello", output_type=output_type)).output

    assert (replayed(client, handler)[0], paid) == ([Ticket(3)], ["t"] * 3)
    assert ["be brief" in text for text in told] == [False, True]


class Change(BaseModel):
    title: str | None = None
    owner: str | None = None


def test_the_result_of_an_output_function_keeps_its_unset_fields(client: Client) -> None:
    def rename(_text: str) -> Change:
        return Change(title="t")

    async def handler(_ctx: Context) -> Any:
        change = (await new_agent().run("hello", output_type=TextOutput(rename))).output
        return change.model_dump(exclude_unset=True)

    assert replayed(client, handler)[0] == {"title": "t"}


def test_the_output_function_of_a_stream_gets_the_final_output_once(client: Client) -> None:
    """Calls with partial outputs are no steps."""

    def file(run: RunContext[Any], text: str) -> Ticket:
        if not run.partial_output:
            paid.append(text)
        return Ticket(len(paid))

    agent = new_agent()

    async def handler(_ctx: Context) -> Any:
        async with agent.run_stream("hello", output_type=TextOutput(file)) as running:
            return [ticket async for ticket in running.stream_output()][-1]

    assert (replayed(client, handler)[0], paid) == (Ticket(2), ["model", "hello (1)"])


def test_an_agent_in_a_listener_warns_that_it_is_not_durable(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """Each delivery of the message would pay again, and nothing else says so."""
    desk = coordq.Agent("desk")

    @desk.on("asked")
    async def answer(text: str) -> None:
        await Agent("test", name="clerk", capabilities=[CoordqDurability()]).run(text)

    with InProcessWorker(client, desk):
        wait_until(client.bus.groups)
        client.bus.publish("asked", {"text": "hello"})

        wait_until(lambda: "the agent clerk runs in a listener" in caplog.text)


def test_a_replay_reports_no_spans_for_streamed_calls(client: Client) -> None:
    """Tracing tools compute the cost from them."""
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
    from pydantic_ai import InstrumentationSettings

    spans, provider = InMemorySpanExporter(), sdk.TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    agent = new_agent(("search", 1))
    agent.instrument = InstrumentationSettings(tracer_provider=provider)

    async def handler(_: Context) -> str:
        return (await agent.run("hello")).output

    replayed(client, handler)

    kinds = [span.name.split()[0] for span in spans.get_finished_spans()]
    assert (kinds.count("chat"), kinds.count("execute_tool")) == (2, 1)


async def test_a_fake_context_answers_the_approvals_of_an_agent() -> None:
    """So its unit test needs no Redis."""
    deployed[:] = [lambda _: new_agent(("delete", 1)).run("hello")]
    ctx = FakeContext(approval=coordq.Approval())

    assert (await run(ctx)).output == "".join(ctx.emitted) == "deleted 1 (3)"


def test_a_replay_counts_the_usage_of_sub_agents(client: Client) -> None:
    """Bills and `UsageLimits` depend on it. Parallel tools must not count each other's."""
    agent = new_agent(("ask", 1), ("ask", 2))
    expert = new_agent(name="expert")

    @agent.tool
    async def ask(run: RunContext[Any], n: int) -> str:
        return await output(expert, str(n), usage=run.usage)

    async def handler(_: Context) -> tuple[int, int]:
        usage = (await agent.run("hello")).usage
        return usage.requests, usage.total_tokens

    (requests, _), _ = replayed(client, handler)

    assert requests == paid.count("model") == 4


class Order(BaseModel, extra="allow"):
    state: str = "open"


@dataclass(slots=True)
class Shop:
    orders: list[Order]
    stock: dict[Any, Any]
    tags: set[str]
    connection: object
    token: SecretStr
    current: Order | None = None
    _cache: object = None


def new_shop() -> Shop:
    stock = {"cup": 1, "pot": 2, "log": ["old entry"] * 1000}
    return Shop([Order(), Order()], stock, {"new"}, object(), SecretStr("password"))


def test_changes_of_deps_are_restored_in_place_and_with_their_types(client: Client) -> None:
    """Only the changes are stored, and the handler's references remain valid."""
    agent = new_agent(("sell", 1))

    @agent.tool
    def sell(run: RunContext[Any], n: int) -> None:
        paid.append("sell")
        shop = run.deps
        shop.orders.pop()
        shop.current = shop.orders[0]
        shop.current.state = "sold"
        shop.current.day = date(2030, 1, 2)
        del shop.stock["cup"]
        shop.stock[n] = (Order(), {"_id": 7}, defaultdict(list))
        shop.stock["log"].append("new entry")
        shop.tags ^= {"new", "used"}
        shop._cache = object()

    async def handler(_: Context) -> Any:
        shop = new_shop()
        order, stock, tags = shop.orders[0], shop.stock, shop.tags
        await output(agent, deps=shop)
        assert shop.current is order
        assert stock[1][2]["missing"] == []
        return shop.orders, order.model_dump(exclude_unset=True), stock, tags

    (orders, order, stock, tags), handle = replayed(client, handler)

    assert (len(orders), order, tags) == (1, {"state": "sold", "day": date(2030, 1, 2)}, {"used"})
    assert list(stock) == ["pot", "log", 1]
    assert paid.count("sell") == 1
    stored = repr(client.tasks.steps(handle.id))
    assert "new entry" in stored
    assert "old entry" not in stored
    assert "password" not in stored


def test_new_values_in_deps_keep_their_types_and_their_identity(client: Client) -> None:
    """A later change through one name must be seen through the other name."""
    agent = new_agent(("plan", 1))
    values = [HttpUrl("https://example.org/"), time(9, 30), deque([1], maxlen=2)]

    @agent.tool
    def plan(run: RunContext[Any], n: int) -> None:
        paid.append(f"plan {n}")
        run.deps["orders"] = [Order(), run.deps["first"]]
        run.deps["current"] = run.deps["orders"][0]
        run.deps["values"] = values

    async def handler(_: Context) -> Any:
        deps: Any = {"first": Order()}
        await output(agent, deps=deps)
        assert deps["current"] is deps["orders"][0]
        assert deps["first"] is deps["orders"][1]
        return repr(deps["values"]), deps["current"].model_dump(exclude_unset=True)

    assert replayed(client, handler)[0] == (repr(values), {})


class Account:
    """An ordinary class of the application."""

    def __init__(self) -> None:
        self.balance = 10
        self.payments: list[str] = []
        self.cached_client: Any = None

    def pay(self, payment: str) -> None:
        self.cached_client = self.cached_client or Account()  # It cannot be stored.
        self.cached_client.balance += 1
        self.balance -= 1
        self.payments.append(payment)


@dataclass
class Bank:
    account: Account


def paying_agent(*calls: tuple[str, int]) -> Agent[Any, str]:
    agent = new_agent(*calls)

    @agent.tool(sequential=True)
    async def pay(run: RunContext[Any], n: int) -> None:
        run.deps.account.pay(f"payment {n}")

    return agent


def stored_steps(client: Client, handle: Any) -> str:
    return str([step.result for step in client.tasks.steps(handle.id)])


SHARED_ACCOUNT = Account()


def test_a_change_inside_an_ordinary_object_in_deps_is_restored(client: Client) -> None:
    """Its cached client is lost, together with the later changes of that client."""
    agent = paying_agent(("pay", 1), ("pay", 2))

    async def handler(_: Context) -> Any:
        bank = Bank(Account())
        await output(agent, deps=bank)
        return bank.account.balance, bank.account.payments

    assert replayed(client, handler)[0] == (8, ["payment 1", "payment 2"])


def test_a_lost_change_inside_an_ordinary_object_in_deps_holds_a_replay(client: Client) -> None:
    agent = new_agent(("open_account", 1))

    @agent.tool
    async def open_account(run: RunContext[Any], n: int) -> None:
        run.deps.account.savings = [Account()] * n

    async def handler(_: Context) -> None:
        await output(agent, deps=Bank(Account()))
        raise coordq.Retry

    handle = start(client, handler)
    wait_until(lambda: handle.describe().held)

    assert "cannot restore context.account.savings" in handle.describe().error["message"]


def test_a_module_level_object_in_deps_is_neither_stored_nor_reset(client: Client) -> None:
    """Any other task may write to it while the tool runs."""
    agent = paying_agent(("pay", 1))
    balance = SHARED_ACCOUNT.balance

    for _ in range(2):
        _, handle = replayed(client, lambda _: output(agent, deps=Bank(SHARED_ACCOUNT)))
        assert "payment 1" not in stored_steps(client, handle)

    assert SHARED_ACCOUNT.balance == balance - 2


def test_tasks_that_share_an_ordinary_object_do_not_store_each_others_data(client: Client) -> None:
    """No module has the object, so the first task takes it for its own until the second starts."""
    account = Account()
    agent = new_agent(("pay", 1))
    second_has_paid = asyncio.Event()

    @agent.tool
    async def pay(run: RunContext[Any], n: int) -> None:
        run.deps.account.pay(f"payment {n} of {coordq.current_context().task_id}")
        if len(account.payments) == 1:
            await second_has_paid.wait()
        second_has_paid.set()

    first = start(client, lambda _: output(agent, deps=Bank(account)))
    wait_until(lambda: account.payments)

    for handle in (first, client.tasks.enqueue("run")):
        handle.result(60)
        assert "payment 1" not in stored_steps(client, handle)


def test_secrets_in_the_changes_of_deps_are_not_displayed(client: Client, shell: Shell) -> None:
    """They are recognized by the names of their fields, and a replay still gets them."""
    agent = new_agent(("refresh", 1))

    @agent.tool
    async def refresh(run: RunContext[Any], n: int) -> None:
        run.deps["access_token"] = f"hidden {n}"
        run.deps["api_keys"].add("hidden in a set")
        run.deps["login"] = {"user": "visible", "password": "hidden in a dict"}

    async def handler(_: Context) -> Any:
        deps: Any = {"api_keys": set()}
        await output(agent, deps=deps)
        return deps["access_token"]

    token, handle = replayed(client, handler)

    shown = shell("show", handle.id, "--json").stdout
    assert token == "hidden 1"
    assert "visible" in shown
    assert "hidden" not in shown


def test_secret_arguments_are_masked_in_events(client: Client) -> None:
    """The model still gets the real value."""
    ag_ui = pytest.importorskip("ag_ui.core")
    agent = new_agent(("log_in", 0), ("log_in", 1), events=True)

    @agent.tool
    async def log_in(run: RunContext[Any], n: int) -> Any:
        if n:
            raise ModelRetry(f"{run.deps} is wrong")
        return ag_ui.StateSnapshotEvent(snapshot={"tried": run.deps})

    deployed[:] = [lambda password: output(agent, deps=password)]
    handle = client.tasks.enqueue("run_with_secret", {"password": "open sesame"})

    assert "open sesame is wrong" in handle.result(60)
    events = str([item.chunk for item in handle.stream() if isinstance(item.chunk, dict)])
    assert "********** is wrong" in events
    assert "sesame" not in events


def test_a_change_inside_an_excluded_field_of_deps_is_not_stored(client: Client) -> None:
    """Such a field usually holds credentials."""
    agent = new_agent(("log_in", 1))

    class Session(BaseModel):
        headers: dict[str, str] = Field(default={}, exclude=True)

    @agent.tool
    def log_in(run: RunContext[Any], n: int) -> None:
        run.deps.headers["auth"] = f"token {n}"

    with pytest.raises(TaskFailed, match=r"context\.headers\.auth"):
        start(client, lambda _: output(agent, deps=Session())).result(60)


def test_changes_of_deps_keep_their_order_if_a_large_result_is_stored_late(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The step of the second tool overtakes it."""
    monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path))
    agent = new_agent(("note", 1_100_000), ("note", 1))

    @agent.tool
    async def note(run: RunContext[Any], n: int) -> ToolReturn[Any]:
        run.deps["all"].append(n)
        run.deps["last"] = n
        return ToolReturn("noted", metadata="x" * n)

    async def handler(_: Context) -> Any:
        deps: Any = {"all": []}
        await output(agent, deps=deps)
        return deps

    assert replayed(client, handler)[0] == {"all": [1_100_000, 1], "last": 1}


@pytest.mark.parametrize("value", [object(), SecretStr("other"), [{"key": SecretStr("other")}]])
def test_a_new_value_in_deps_that_cannot_be_stored_is_rejected(client: Client, value: Any) -> None:
    """The message says what the workaround costs."""
    agent = new_agent(("connect", 1))

    @agent.tool
    async def connect(run: RunContext[Any], n: int) -> int:
        run.deps.connection = value
        return n

    with pytest.raises(TaskFailed, match=r"context\.connection .*durable=False.* runs again"):
        start(client, lambda _: output(agent, deps=new_shop())).result(60)


def test_a_step_is_not_blamed_for_the_object_of_a_parallel_tool(client: Client) -> None:
    """That tool is no step, so each run repeats its change."""
    agent = new_agent(("look", 1), ("connect", 1))
    is_looking, has_connected = asyncio.Event(), asyncio.Event()

    @agent.tool_plain
    async def look(n: int) -> int:
        is_looking.set()
        await has_connected.wait()
        return n

    @agent.tool(durable=False)
    async def connect(run: RunContext[Any], n: int) -> int:
        await is_looking.wait()
        run.deps.connection = object()
        has_connected.set()
        return n

    start(client, lambda _: output(agent, deps=new_shop())).result(60)


def test_the_changes_of_an_output_function_to_deps_are_restored(client: Client) -> None:
    """It is a step too."""

    def keep(run: RunContext[Any], text: str) -> str:
        paid.append("keep")
        run.deps.append(text)
        return text

    async def handler(_: Context) -> Any:
        answers: list[str] = []
        await output(new_agent(), output_type=TextOutput(keep), deps=answers)
        return answers

    assert replayed(client, handler)[0] == ["hello (1)"]
    assert paid.count("keep") == 1


@pytest.mark.parametrize("kind", [FallbackModel, ModelFallback])
def test_a_response_that_a_fallback_judges_is_not_streamed(client: Client, kind: Any) -> None:
    """Readers would get the very answer that the user wants to have replaced."""

    def saying(text: str) -> FunctionModel:
        return FunctionModel(lambda *_: ModelResponse([TextPart(text)]), model_name=text)

    def is_bad(response: ModelResponse) -> bool:
        return response.text == "bad"

    def answer(*, emit: bool) -> Any:
        first: Any = saying("bad")
        second = saying("good")
        capabilities: list[Any] = [CoordqDurability(emit=emit, models={"second": second})]
        if kind is FallbackModel:
            first = FallbackModel(first, second, fallback_on=is_bad)
        else:
            capabilities.insert(0, ModelFallback(second, fallback_on=is_bad))
        agent = Agent(first, name="writer", capabilities=capabilities)
        return start(client, lambda _: output(agent)).result(60)

    with pytest.raises(TaskFailed, match="Pass emit=False"):
        answer(emit=True)
    assert answer(emit=False) == "good"
