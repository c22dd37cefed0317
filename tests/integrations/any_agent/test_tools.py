"""Functions with `@durable_tool`, and the tools of MCP servers, are steps."""

from __future__ import annotations

import asyncio
import io
import secrets
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel

import coordq
from coordq.errors import InvalidInput, InvalidOption, TaskFailed
from coordq.integrations.any_agent import durable_models, durable_tool
from tests.integrations.any_agent.sdk_agents import async_chat, chat
from tests.integrations.any_agent.support import Tasks, calls, effects, mail, pay, refund, replay
from tests.waiting import wait_until

pytestmark = pytest.mark.integration


class Order(BaseModel):
    number: int
    due: date


@dataclass
class RunContext:
    """What a framework passes to a tool."""

    run_id: str = field(default_factory=lambda: secrets.token_hex(4))


class OrderTool:
    name = "find_order"

    @durable_tool
    def forward(self, context: RunContext, number: int) -> str:
        effects.append(f"find {number}")
        return (Order(number=number, due=date(2030, 1, 1)), {1})  # type: ignore[return-value]


def test_a_replay_gets_the_result_with_its_types(tasks: Tasks) -> None:
    """The context differs in each run, the annotation is wrong, and the task has no block."""

    def run() -> bool:
        result: object = OrderTool().forward(RunContext(), number=7)
        replay()
        return result == (Order(number=7, due=date(2030, 1, 1)), {1})

    handle = tasks.start(run)

    assert (handle.result(60), effects) == (True, ["find 7"])
    assert tasks.client.tasks.steps(handle.id)[-1].key.startswith("find_order[")


def test_a_method_with_a_common_name_is_named_after_its_class(tasks: Tasks) -> None:
    class ReadFile:
        @durable_tool
        def exec(self, path: str) -> str:
            return path

    handle = tasks.start(lambda: ReadFile().exec("a.txt"))

    assert handle.result(60) == "a.txt"
    assert tasks.client.tasks.steps(handle.id)[-1].key.startswith("ReadFile[")


def test_equal_calls_for_different_objects_get_a_warning(tasks: Tasks) -> None:
    """A replay that took the objects in another order would repeat one call and skip the other."""

    def run() -> None:
        with durable_models():
            for tool in (OrderTool(), OrderTool()):
                tool.forward(RunContext(), number=7)

    handle = tasks.start(run)
    handle.result(60)

    assert "tells them apart by their order" in tasks.log(handle)


def test_a_retry_gets_a_file_that_has_not_been_read(tasks: Tasks) -> None:
    """Only a replay can open it again."""

    @durable_tool(max_attempts=2)
    def upload(file: io.StringIO) -> str:
        text = file.read()
        if coordq.current_context().attempt == 1:
            raise ConnectionError
        return text

    assert tasks.start(lambda: upload(io.StringIO("data"))).result(60) == "data"


@pytest.mark.parametrize("has_names", [False, True])
def test_parallel_tools_from_one_factory_need_names(tasks: Tasks, *, has_names: bool) -> None:
    """With equal names and arguments, a replay could swap their results."""

    def new_tool(source: str) -> Any:
        @durable_tool
        async def search(n: int) -> str:
            return source

        search.__name__ = source if has_names else "search"
        return search

    async def run() -> Any:
        return await asyncio.gather(new_tool("docs")(1), new_tool("web")(1))

    handle = tasks.start(run)

    if has_names:
        assert handle.result(60) == ["docs", "web"]
    else:
        with pytest.raises(TaskFailed, match="tell the tools apart"):
            handle.result(60)


def test_a_result_that_cannot_be_stored_fails_the_task(tasks: Tasks) -> None:
    """The agent would tell the model that the tool has failed, although it has had its effect."""

    @durable_tool
    def connect(n: int) -> object:
        return object()

    def run() -> None:
        with durable_models():
            chat(tasks.url, calls("connect 1"), connect)

    with pytest.raises(TaskFailed, match="cannot be stored"):
        tasks.start(run).result(60)
    assert len(tasks.provider.calls) == 1


@pytest.mark.parametrize(("attempts", "answer"), [(1, "Done: error: 1"), (2, "Done: 2")])
def test_the_model_gets_the_error_of_a_tools_last_attempt(
    tasks: Tasks, attempts: int, answer: str
) -> None:
    """A retry causes no replay, and a replay does not call the failed tool again."""

    @durable_tool(max_attempts=attempts)
    def flaky(n: int) -> int:
        effects.append("flaky")
        if coordq.current_context().attempt == 1:
            raise ValueError(1)
        return 2

    def run() -> str:
        effects.append("run")
        with durable_models():
            result = chat(tasks.url, calls("flaky 1"), flaky)
        replay()
        return result

    assert tasks.start(run).result(60) == answer
    assert effects == ["run", *["flaky"] * attempts, "run"]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_reviewer_approves_edits_and_rejects_parallel_calls(
    tasks: Tasks, *, is_async: bool
) -> None:
    """Each call has its own request, and the model hears the reviewer's note."""
    tool = "pay" if is_async else "refund"
    prompt = calls(f"{tool} 1, {tool} 2, {tool} 3")

    def run() -> str:
        with durable_models():
            if is_async:
                return asyncio.run(async_chat(tasks.url, prompt, pay))
            return chat(tasks.url, prompt, refund)

    handle = tasks.start(run)
    for _ in range(3):
        request = tasks.next_approval(handle)
        number = request.proposal["args"]["n"]
        assert request.proposal == {"tool": tool, "args": {"n": number}}
        if number == 3:
            tasks.client.tasks.reject(handle.id, request=request.id, note="too much")
        else:
            value = {"args": {"n": 20}} if number == 2 else None
            tasks.client.tasks.approve(handle.id, request=request.id, value=value)

    assert handle.result(60).endswith(
        " 20, The call did not run. The reviewer rejected it: too much"
    )
    assert sorted(effects) == [f"{tool} 1", f"{tool} 20"]
    assert "warning" not in tasks.log(handle)


def test_an_approval_that_times_out_ends_the_task(tasks: Tasks) -> None:
    """The agent would pass the error to the model."""

    def run() -> None:
        with durable_models(approval_timeout=0.01):
            chat(tasks.url, calls("refund 1"), refund)

    with pytest.raises(TaskFailed, match="WaitExpired"):
        tasks.start(run).result(60)


def test_an_approval_that_could_never_begin_is_refused(tasks: Tasks) -> None:
    """One is inside a step. The other blocks the event loop that a running tool needs."""

    @durable_tool
    async def slow(n: int) -> None:
        effects.append("slow")
        await asyncio.Event().wait()

    async def beside_a_step() -> None:
        running = asyncio.create_task(slow(1))
        await asyncio.to_thread(wait_until, lambda: effects)
        try:
            refund(1)
        finally:
            running.cancel()

    with pytest.raises(TaskFailed, match="Make the tool async"):
        tasks.start(lambda: asyncio.run(beside_a_step())).result(60)
    with pytest.raises(TaskFailed, match="inside the step 'outer'"):
        tasks.start(lambda: coordq.current_context().step("outer", refund, 1)).result(60)


def test_a_tool_may_run_another_agent(tasks: Tasks) -> None:
    """The inner agent's calls come from other threads, and still belong to the tool's step."""

    @durable_tool
    def delegate(n: int) -> str:
        return chat(tasks.url, calls(f"mail {n}"), mail)

    def run() -> str:
        with durable_models():
            answer = chat(tasks.url, calls("delegate 1"), delegate)
        replay()
        return answer

    handle = tasks.start(run)

    assert (handle.result(60), effects) == ("Done: Done: sent 1", ["mail 1"])
    assert (len(tasks.provider.calls), tasks.spent(handle)) == (4, tasks.served())
    assert "warning" not in tasks.log(handle)


def test_the_decorator_rejects_what_it_cannot_store() -> None:
    """The mistake shows when the module is imported, and not in the first task."""

    def pages() -> Iterator[str]:
        yield "page"

    for wrong in (pages, OrderTool()):
        with pytest.raises(InvalidInput, match="below the framework's decorator"):
            durable_tool(wrong)  # type: ignore[type-var]
    with pytest.raises(InvalidOption, match="max_attempts"):
        durable_tool(max_attempts=0)


@pytest.mark.parametrize("is_async", [False, True])
def test_mcp_tools_are_steps_unless_they_are_excluded(tasks: Tasks, *, is_async: bool) -> None:
    """An error of the server keeps its code, which the SDK holds in a pydantic model."""
    mcp = pytest.importorskip("mcp")
    from mcp.server import MCPServer

    server = MCPServer("shop")

    @server.tool()
    async def order(n: int) -> str:
        effects.append(f"order {n}")
        if n < 0:
            raise mcp.MCPError(-32602, "negative")
        return secrets.token_hex(4)

    @server.tool()
    async def browser_open(n: int) -> str:
        effects.append("open")
        return "opened"

    async def use_tools() -> Any:
        with durable_models(exclude_mcp_tools=["browser_*"]):
            async with mcp.Client(server) as session:
                await session.call_tool("browser_open", {"n": 1})
                result = await session.call_tool("order", {"n": 1})
                with pytest.raises(mcp.MCPError) as failure:
                    await session.call_tool("order", {"n": -1})
        assert isinstance(result, mcp.types.CallToolResult)
        return result.content[0].text, result.model_dump_json(), failure.value.code

    results = []

    def run() -> None:
        results.append(asyncio.run(use_tools()))
        replay()

    async def run_async() -> None:
        results.append(await use_tools())
        await replay()

    tasks.start(run_async if is_async else run).result(60)

    assert effects == ["open", "order 1", "order -1", "open"]
    assert results[0] == results[1]
    assert results[0][2] == -32602


def test_the_summary_of_an_mcp_call_has_its_error(tasks: Tasks) -> None:
    """The SDK returns a tool's error as a result."""
    mcp = pytest.importorskip("mcp")
    from mcp.server import MCPServer

    server = MCPServer("shop")

    @server.tool()
    async def share(n: int, password: str) -> str:
        return f"{len(password) // n} each"

    async def run() -> None:
        with durable_models():
            async with mcp.Client(server) as session:
                for n in (2, 0):
                    await session.call_tool("share", {"n": n, "password": "sesame"})

    handle = tasks.start(run)
    handle.result(60)

    _, good, _, bad = (step.summary for step in tasks.client.tasks.steps(handle.id))
    assert good == coordq.StepSummary("tool", "share", "", "n=2, password=**********", "3 each")
    assert bad
    assert bad.is_error


def test_a_retry_from_a_tool_drops_its_start_unless_a_parallel_call_has_ended(tasks: Tasks) -> None:
    has_started, has_finished = asyncio.Event(), asyncio.Event()

    @durable_tool
    async def slow() -> None:
        has_started.set()
        await has_finished.wait()

    @durable_tool
    async def quick(n: int) -> None:
        effects.append(f"quick {n}")

    async def overtake() -> None:
        await has_started.wait()
        await quick(1)
        has_finished.set()

    async def run() -> None:
        with durable_models():
            await asyncio.gather(slow(), overtake())
            if effects == ["quick 1"]:
                await quick(2)

    handle = tasks.start(run)
    handle.result(60)

    preview = tasks.client.tasks.preview_retry(handle.id, from_step="tool slow")
    assert preview.kept_steps == ("tool quick",)
    # The next run leaves the last call out, which it could not do if its start were kept.
    tasks.client.tasks.retry(handle.id, from_step="tool quick #2")
    handle.result(60)
    assert len(tasks.client.tasks.steps(handle.id)) == 4
