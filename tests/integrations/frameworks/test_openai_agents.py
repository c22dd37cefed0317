"""The features of the OpenAI Agents SDK survive a replay, or are refused by name."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest
from pydantic import BaseModel, Field, TypeAdapter

import coordq
from benchmarks.provider import HttpRefusal, LocalProvider, script
from coordq import Client
from coordq.errors import BudgetExceeded, TaskFailed
from coordq.testing import InProcessWorker
from coordq.work.tasks.model import format_state
from tests.integrations.frameworks.application import new_client
from tests.waiting import wait_until

pytest.importorskip("agents")

import agents
from agents import RunContextWrapper, function_tool
from agents.extensions.handoff_filters import remove_all_tools
from agents.mcp import MCPServerStdio

from coordq.integrations.openai_agents import DurableAgent, DurableRunner, without_step

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]

tasks = coordq.Agent("service")
runner = DurableRunner()
effects: list[str] = []
results: list[Any] = []
spans: list[Any] = []
deployed: dict[str, Any] = {}
SEARCH = ("search", {"n": 1})
TRANSFER: Any = ("transfer_to_billing", {})
REFUND = ("refund", {"n": 2})


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
async def twice(ctx: coordq.Context) -> None:
    """Replays the handler of a test once after its end."""
    async with new_client(deployed["url"]) as deployed["client"]:
        results.append(await deployed["handler"]())
    if ctx.attempt == 1:
        raise coordq.Retry


class SpanRecorder:
    def on_span_end(self, span: Any) -> None:
        spans.append(span.span_data)

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None


@pytest.fixture(autouse=True)
def worker(client: Client, provider: LocalProvider) -> Iterator[None]:
    for noted in (effects, results, spans):
        noted.clear()
    deployed["url"] = provider.url
    recorder: Any = SpanRecorder()
    agents.set_trace_processors([recorder])
    with InProcessWorker(client, tasks):
        yield


@dataclass
class Cart:
    items: list[int] = field(default_factory=list)


@function_tool
async def search(n: int) -> str:
    effects.append(f"search {n}")
    return f"found {n}"


@function_tool(needs_approval=True)
async def refund(n: int) -> str:
    effects.append(f"refund {n}")
    return f"refunded {n}"


@function_tool
async def add(run: RunContextWrapper[Cart]) -> None:
    run.context.items.append(1)


@function_tool
async def wait() -> str:
    return str((await coordq.current_context().wait_approval("go")).value)


def new_agent(*tools: Any, name: str = "clerk", kind: Any = DurableAgent, **options: Any) -> Any:
    model = agents.OpenAIChatCompletionsModel("m", deployed["client"])
    return kind(name, tools=[search, refund, *tools], **{"model": model} | options)


async def answer(agent: Any, *turns: Any, **options: Any) -> Any:
    return (await runner.run(agent, script(*turns), **options)).final_output


def start(client: Client, handler: Callable[[], Any], **options: Any) -> Any:
    deployed["handler"] = handler
    return client.tasks.enqueue("twice", **options)


def result_of(handle: Any) -> Any:
    handle.result(60)
    first, replayed = results
    assert first == replayed
    return first


def approve(client: Client, handle: Any, **options: Any) -> None:
    request = wait_until(lambda: client.tasks.approvals(handle.id), what="a request")[0]
    client.tasks.approve(handle.id, request=request.id, **options)


def take_number(run: RunContextWrapper[Cart]) -> None:
    effects.append("number")
    run.context.items.append(effects.count("number"))


@pytest.mark.parametrize("beside", [[], [REFUND]], ids=["alone", "beside an approval"])
def test_on_handoff_runs_once_and_keeps_its_changes(client: Client, beside: list[Any]) -> None:
    """The SDK's own example draws a random flight number there."""

    async def handler() -> Any:
        cart = Cart()
        handoff = agents.handoff(new_agent(name="billing"), on_handoff=take_number)
        prompt = script([SEARCH], [*beside, TRANSFER])
        result = await runner.run(new_agent(handoffs=[handoff]), prompt, context=cart)
        return result.last_agent.name, cart.items

    handle = start(client, handler)
    if beside:
        approve(client, handle)

    assert result_of(handle) == ("billing", [1])
    assert effects.count("number") == 1


def test_on_handoff_keeps_its_changes_to_a_closure(client: Client) -> None:
    async def handler() -> Any:
        transfers: list[str] = []
        billing = new_agent(name="billing")
        handoff = agents.handoff(billing, on_handoff=lambda _: transfers.append("billing"))
        await runner.run(new_agent(handoffs=[handoff]), script([TRANSFER]), context=Cart())
        await coordq.current_context().wait_approval("continue")
        return transfers

    handle = start(client, handler)
    approve(client, handle)

    assert result_of(handle) == ["billing"]


def test_an_on_handoff_that_fails_is_retried(client: Client, provider: LocalProvider) -> None:
    """The retry of its step passes through the SDK, which must not take it for an error."""

    def notify(_run: Any) -> None:
        effects.append("notify")
        if len(effects) == 1:
            raise ConnectionError

    async def handler() -> Any:
        handoff = agents.handoff(new_agent(name="billing"), on_handoff=notify)
        return await answer(new_agent(handoffs=[handoff]), [TRANSFER])

    start(client, handler).result(60)

    assert (effects, len(provider.calls)) == (["notify", "notify"], 2)


def test_bad_arguments_of_a_handoff_raise_the_sdks_error(client: Client) -> None:
    """The step stores that error as a result, which must not let the handoff proceed."""

    async def handler() -> Any:
        billing = new_agent(name="billing")
        handoff = agents.handoff(billing, on_handoff=lambda _run, _cart: None, input_type=Cart)
        return await answer(new_agent(handoffs=[handoff]), [("transfer_to_billing", {"items": 1})])

    with pytest.raises(TaskFailed, match="ModelBehaviorError"):
        start(client, handler).result(60)


def test_a_call_whose_result_a_handoff_removes_still_ends_for_readers(client: Client) -> None:
    """A chat page would otherwise show the call as running forever."""

    def start_afresh(history: agents.HandoffInputData) -> agents.HandoffInputData:
        return remove_all_tools(history).clone(input_history="Hello")

    async def handler() -> None:
        handoff = agents.handoff(new_agent(name="billing"), input_filter=start_afresh)
        await DurableRunner(events=True).run(new_agent(handoffs=[handoff]), script([TRANSFER]))

    *items, _ = start(client, handler).stream(timeout=60)

    started, _, _, result, text = (item.chunk for item in items)
    assert (result["toolCallId"], result["content"], text) == (started["toolCallId"], "", "Hello")


def test_a_handoff_continues_the_turns_of_its_run(client: Client, provider: LocalProvider) -> None:
    """The keys are spelled out, because tasks that wait across an upgrade depend on them."""

    async def handler() -> int:
        billing = new_agent(name="billing")
        clerk = new_agent(handoffs=[billing])
        billing.handoffs.append(agents.handoff(clerk))
        result = await runner.run(clerk, script([("transfer_to_billing", {})], [REFUND]))
        assert result.last_agent is billing
        return result.context_wrapper.usage.total_tokens

    handle = start(client, handler)
    approve(client, handle)

    assert result_of(handle) == sum(call.tokens for call in provider.calls)
    assert effects == ["refund 2"]
    call_id = provider.calls[-1].request["messages"][-1]["tool_call_id"]
    assert {step.key for step in client.tasks.steps(handle.id)} == {
        "clerk/1/model",
        "clerk/2/model",
        f"clerk/2/refund[{call_id}]",
        "clerk/3/model",
    }
    assert [span.type for span in spans] == ["generation", "generation", "function", "generation"]


@pytest.mark.parametrize("has_config", [False, True])
def test_parallel_agents_as_tools_have_their_own_steps_and_approvals(
    client: Client, provider: LocalProvider, *, has_config: bool
) -> None:
    """Their text is for the outer agent, and not for the task's readers."""

    async def handler() -> Any:
        config = {"model": new_agent().model} if has_config else None
        helper = new_agent(name="helper").as_tool("ask", "", run_config=config)
        call = ("ask", {"input": script([SEARCH], [REFUND])})
        return await answer(new_agent(helper), [call, call])

    handle = start(client, handler)
    approve(client, handle)
    provider.refuse_next.append(HttpRefusal(503))
    approve(client, handle)

    assert result_of(handle) == "Done: Done: found 1, refunded 2, Done: found 1, refunded 2"
    assert "".join(item.chunk for item in handle.stream() if item.kind == "chunk") == results[0]
    assert effects == ["search 1", "search 1", "refund 2", "refund 2"]
    assert len(provider.calls) == 2 + 3 + 3


@pytest.mark.parametrize("place", ["as_tool", "step", "guardrail"])
def test_an_inner_agent_waits_for_the_limit_and_is_retried(
    client: Client, provider: LocalProvider, place: str
) -> None:
    """The exception that ends the run has to pass through two runners."""
    client.limits.set("model", concurrency=1)
    limited = DurableRunner(limits=["model"])
    provider.held_call = 1

    @function_tool
    async def ask(input: str) -> Any:  # noqa: A002 - as in as_tool
        return (await limited.run(new_agent(), input)).final_output

    async def handler() -> Any:
        if place == "guardrail":
            return (await limited.run(guarded(limited.run), "Done: a, a")).final_output
        clerk = new_agent(ask if place == "step" else new_agent().as_tool("ask", ""))
        return (await limited.run(clerk, script([("ask", {"input": "a"})] * 2))).final_output

    handle = start(client, handler)
    wait_until(lambda: provider.calls)
    provider.refuse_next = [HttpRefusal(503), HttpRefusal(429, headers={"retry-after": "0.01"})]
    provider.release.set()

    assert result_of(handle) == "Done: a, a"
    assert len(provider.calls) == (2 if place == "guardrail" else 4)


def test_runs_in_sequence_and_in_parallel_keep_their_answers(
    client: Client, provider: LocalProvider
) -> None:
    """The replay starts the parallel ones in the opposite order."""

    async def handler() -> list[str]:
        clerk = new_agent()
        parallel = [runner.run(clerk, word, run_id=word) for word in ("ba" if results else "ab")]
        runs = [*await asyncio.gather(*parallel), *[await runner.run(clerk, w) for w in "cd"]]
        return sorted(f"{run.input}{run.final_output}" for run in runs)

    assert result_of(start(client, handler)) == ["aa", "bb", "cc", "dd"]
    assert len(provider.calls) == 4


@pytest.mark.parametrize("kind", ["OpenAIResponsesModel", "OpenAIChatCompletionsModel"])
def test_structured_output_keeps_its_type_and_is_not_streamed(client: Client, kind: str) -> None:
    """Half a JSON document is of no use to a reader."""

    async def handler() -> Any:
        clerk = new_agent(output_type=Cart, model=getattr(agents, kind)("m", deployed["client"]))
        return (await runner.run(clerk, '{"response": {"items": [7]}}')).final_output

    handle = start(client, handler)

    assert result_of(handle) == Cart([7])
    assert "chunk" not in {item.kind for item in handle.stream()}


def test_the_model_reads_the_same_results_as_outside_a_task(
    client: Client, provider: LocalProvider
) -> None:
    """They pass through JSON, which knows neither classes, images nor errors."""
    image = agents.ToolOutputImage(image_url="https://example.com/a.png")
    values = [None, {"b": 1, "a": []}, {1: 2}, Cart([1]), image, [image], float("nan")]

    @function_tool(failure_error_function=lambda _, error: repr(error))
    def get(index: int) -> Any:
        effects.append("get")
        return values[index]

    @function_tool(timeout=0.01)
    async def hang() -> None:
        await asyncio.Event().wait()

    @function_tool
    def typed() -> Cart:
        return Cart([2])

    async def handler() -> Any:
        model = agents.OpenAIResponsesModel("m", deployed["client"])
        calls = [("get", {"index": index}) for index in range(len(values) + 1)]
        prompt = script(calls, [("hang", {}), ("search", {}), ("typed", {})])
        result: Any = await runner.run(new_agent(get, hang, typed, model=model), prompt)
        return result.final_output, result.new_items[-2].output

    async def outside() -> Any:
        async with new_client(provider.url) as deployed["client"]:
            return await handler()

    assert result_of(start(client, handler)) == asyncio.run(outside())
    assert len(effects) == 2 * (len(values) + 1)


@pytest.mark.parametrize("emit", [True, False])
def test_an_answer_that_is_cut_off_is_not_paid_again(
    client: Client, provider: LocalProvider, *, emit: bool
) -> None:
    """It is the most expensive kind of call."""

    async def handler() -> None:
        clerk = new_agent(model=agents.OpenAIResponsesModel("m", deployed["client"]))
        await DurableRunner(emit=emit).run(clerk, "cut off")

    handle = start(client, handler)
    with pytest.raises(TaskFailed, match="incomplete"):
        handle.result(60)

    (call,) = provider.calls
    assert sum(step.cost for step in client.tasks.steps(handle.id)) > call.tokens  # an estimate


def test_a_tool_that_does_not_tell_the_model_is_retried(client: Client) -> None:
    """Its attempts share an idempotency key."""

    @function_tool(failure_error_function=None)
    def flaky() -> int:
        effects.append(coordq.current_context().idempotency_key)
        return 1 // (len(effects) - 1)

    assert result_of(start(client, lambda: answer(new_agent(flaky), [("flaky", {})]))) == "Done: 1"
    assert effects == [effects[0]] * 2


@pytest.mark.parametrize("fail", [lambda: 1 / 0, lambda: TypeAdapter(int).validate_python("a")])
def test_the_changes_of_a_tool_whose_error_the_model_sees_are_restored(
    client: Client, fail: Callable[[], Any]
) -> None:
    """The run continues with them, as it does without coordq."""

    @function_tool
    async def drop(run: RunContextWrapper[Cart]) -> None:
        effects.append("drop")
        run.context.items.append(2)
        fail()

    async def handler() -> Any:
        cart = Cart()
        await answer(new_agent(add, drop), [("drop", {})], [("add", {})], context=cart)
        return cart.items

    assert result_of(start(client, handler)) == [2, 1]
    assert effects == ["drop"]


def test_the_changes_of_hooks_around_parallel_tools_count_once(client: Client) -> None:
    """Hooks run again in a replay, although the steps have stored some of their changes."""
    all_three = asyncio.Barrier(3)

    class Counting(agents.RunHooks[Any]):
        async def on_tool_start(self, context: Any, agent: Any, tool: Any) -> None:
            context.context["hooks"] += 1

        async def on_tool_end(self, context: Any, agent: Any, tool: Any, result: Any) -> None:
            context.context["hooks"] += 1

    @function_tool
    async def put(run: RunContextWrapper[Any]) -> None:
        await all_three.wait()
        run.context["items"].append(1)

    async def handler() -> Any:
        context = {"hooks": 0, "items": []}
        await answer(new_agent(put), [("put", {})] * 3, context=context, hooks=Counting())
        return context

    assert result_of(start(client, handler)) == {"hooks": 6, "items": [1, 1, 1]}


def test_a_tool_without_a_step_may_wait_and_change_the_context(client: Client) -> None:
    """The SDK must take neither the wait nor the cancel of its branches for a tool's failure."""

    async def handler() -> Any:
        cart = Cart()
        clerk = new_agent(without_step(add), without_step(wait))
        turns: Any = [("add", {}), ("wait", {}), SEARCH], [REFUND], [("add", {})]
        return await answer(clerk, *turns, context=cart), cart.items

    handle = start(client, handler)
    approve(client, handle, value="yes")
    approve(client, handle)

    assert result_of(handle) == ("Done: None, yes, found 1, refunded 2, None", [1, 1])
    assert effects == ["search 1", "refund 2"]


def test_an_approval_cannot_be_passed_by_with_other_arguments(client: Client) -> None:
    """The predicate would miss "7", and a reviewer who edits a call has not agreed to it."""

    async def is_seven(_run: Any, args: Any, _call_id: str) -> bool:
        return bool(args["n"] == 7)

    @function_tool(needs_approval=is_seven)
    def pay(n: int) -> None:
        effects.append(f"pay {n}")

    handle = start(client, lambda: answer(new_agent(pay), [("pay", {"n": 1}), ("pay", {"n": "7"})]))
    approve(client, handle, value={"args": {"n": 3}})

    assert "asks for this change: {'args': {'n': 3}}" in result_of(handle)
    assert effects == ["pay 1"]


def test_a_session_gets_each_item_once(
    client: Client, provider: LocalProvider, tmp_path: Path
) -> None:
    """A replay must not read what its own first run has added."""
    session = agents.SQLiteSession("chat", tmp_path / "chat.db")
    provider.refuse_next.append(HttpRefusal(503))

    async def handler() -> Any:
        await runner.run(new_agent(), "hello", session=session)
        return await answer(new_agent(), [REFUND], session=session)

    handle = start(client, handler)
    approve(client, handle)

    assert result_of(handle) == "Done: refunded 2"
    assert len(asyncio.run(session.get_items())) == 6
    assert [len(call.request["messages"]) for call in provider.calls] == [1, 3, 5]
    session.close()


def guarded(run: Any, *, in_parallel: bool = True) -> Any:
    @agents.input_guardrail(run_in_parallel=in_parallel)
    async def judge(_context: Any, _agent: Any, text: Any) -> agents.GuardrailFunctionOutput:
        verdict = (await run(new_agent(name="judge"), text)).final_output
        return agents.GuardrailFunctionOutput(verdict, tripwire_triggered=verdict == "bad")

    return new_agent(input_guardrails=[judge])


@pytest.mark.parametrize("word", ["good", "bad"])
def test_the_agent_of_a_guardrail_is_paid_once(
    client: Client, provider: LocalProvider, word: str
) -> None:
    """It runs beside the first model call, which its tripwire cancels."""
    provider.held_call = 1 if word == "bad" else 0

    async def run_second(judge: Any, text: str) -> Any:
        await asyncio.to_thread(wait_until, lambda: provider.calls)
        return await runner.run(judge, text)

    async def handler() -> Any:
        try:
            return (await runner.run(guarded(run_second), word)).final_output
        except agents.InputGuardrailTripwireTriggered:
            return (await runner.run(new_agent(), "sorry")).final_output

    assert result_of(start(client, handler)) == {"good": "good", "bad": "sorry"}[word]
    assert sum(call.request["messages"][0]["content"] == word for call in provider.calls) == 2


@pytest.mark.parametrize("trips", [True, False])
def test_no_tool_starts_before_a_slow_guardrail_has_passed(client: Client, *, trips: bool) -> None:
    """It ends only when the model has asked for the tool, and needs a second attempt."""

    async def handler() -> Any:
        ctx = coordq.current_context()
        tool_is_due = asyncio.Event()

        class Hooks(agents.RunHooks[Any]):
            async def on_tool_start(self, *_: Any, **__: Any) -> None:
                tool_is_due.set()

        async def moderate() -> bool:
            await tool_is_due.wait()
            if ctx.attempt == 1:
                raise ConnectionError
            effects.append("judged")
            return trips

        @agents.input_guardrail
        async def judge(*_: Any) -> agents.GuardrailFunctionOutput:
            return agents.GuardrailFunctionOutput(None, await ctx.step("moderate", moderate))

        try:
            return await answer(new_agent(input_guardrails=[judge]), [SEARCH], hooks=Hooks())
        except agents.InputGuardrailTripwireTriggered:
            return "tripped"

    assert result_of(start(client, handler)) == ("tripped" if trips else "Done: found 1")
    assert effects == (["judged"] if trips else ["judged", "search 1"])


MCP_SERVER = """
import json, sys, uuid
for line in sys.stdin:
    request = json.loads(line)
    result = {
        "initialize": {
            "protocolVersion": "2025-06-18",
            "capabilities": {"tools": {}},
            "serverInfo": {"name": "dice", "version": "1"},
        },
        "tools/list": {"tools": [{"name": "roll", "inputSchema": {"type": "object"}}]},
        "tools/call": {"content": [{"type": "text", "text": f"rolled {uuid.uuid4()}"}]},
    }.get(request["method"])
    reply = {"result": result} if result else {"error": {"code": -32601, "message": "unknown"}}
    if "id" in request:
        print(json.dumps({"jsonrpc": "2.0", "id": request["id"], **reply}), flush=True)
"""


def test_the_tools_of_an_mcp_server_are_steps(client: Client) -> None:
    """The task is suspended for the approval although its connection is open."""

    async def handler() -> Any:
        async with MCPServerStdio(
            {"command": sys.executable, "args": ["-c", MCP_SERVER]},
            require_approval="always",
            client_session_timeout_seconds=60,
        ) as server:
            clerk = new_agent(mcp_servers=[server], tool_use_behavior="stop_on_first_tool")
            return await answer(clerk, [("roll", {})])

    handle = start(client, handler)
    approve(client, handle)

    assert "rolled" in result_of(handle)


def test_a_handler_can_catch_the_budget_error_of_an_inner_agent(client: Client) -> None:
    """The SDK would tell the model, or wrap it."""

    async def handler() -> None:
        with pytest.raises(BudgetExceeded):
            await answer(new_agent(new_agent().as_tool("ask", "")), [("ask", {"input": "a"})])
        effects.append("caught")

    start(client, handler, budget=1)

    wait_until(lambda: effects)


@tasks.task
async def whole_result() -> Any:
    async with new_client(deployed["url"]) as deployed["client"]:
        return await runner.run(new_agent(), "a")


def test_a_task_that_returns_the_whole_result_is_told_what_to_return(client: Client) -> None:
    """The serializer would only complain about a weak reference."""
    with pytest.raises(TaskFailed, match="final_output"):
        client.tasks.enqueue("whole_result").result(60)


async def in_two_asyncio_tasks() -> None:
    for _ in range(2):
        await asyncio.create_task(answer(new_agent()))


def plain() -> Any:
    return new_agent(name="other", kind=agents.Agent)


async def storing_a_client() -> None:
    @function_tool
    async def connect(run: RunContextWrapper[Any]) -> None:
        run.context["client"] = deployed["client"]

    await answer(new_agent(connect), [("connect", {})], context={})


async def with_session_in_memory() -> None:
    with closing(agents.SQLiteSession("chat")) as session:
        await answer(new_agent(), session=session)


async def stopping_at_untyped_tool() -> None:
    @function_tool
    def fill() -> Any:
        return Cart([1])

    clerk = new_agent(fill, output_type=Cart, tool_use_behavior="stop_on_first_tool")
    await answer(clerk, [("fill", {})])


REFUSED: dict[str, Callable[[], Any]] = {
    "plain Agent 'other'": lambda: answer(
        new_agent(handoffs=[plain()]), [("transfer_to_other", {})]
    ),
    "plain Agent behind": lambda: answer(new_agent(plain().as_tool("ask", ""))),
    "agents.Runner": lambda: agents.Runner.run(new_agent(), "a"),
    "also in tools and guardrails": lambda: answer(guarded(agents.Runner.run, in_parallel=False)),
    "LocalShellTool .* durable_models": lambda: answer(new_agent(agents.LocalShellTool(str))),
    "AsyncOpenAI at context.client .* runs again in each replay": storing_a_client,
    "session in memory": with_session_in_memory,
    "for tool_use_behavior": stopping_at_untyped_tool,
    "to let it wait": lambda: answer(new_agent(wait), [("wait", {})]),
    "run_id=url. for url in urls": in_two_asyncio_tasks,
    "on the class": lambda: cast("Any", DurableRunner).run(new_agent(), "a"),
    "OpenAIConversationsSession": lambda: answer(
        new_agent(), session=agents.OpenAIConversationsSession(openai_client=deployed["client"])
    ),
    "Max turns": lambda: answer(new_agent(), [SEARCH], max_turns=1),
}


@pytest.mark.parametrize("message", REFUSED)
def test_what_cannot_be_replayed_ends_the_task_at_once(client: Client, message: str) -> None:
    """Otherwise it would be paid or done again after each wait, and nobody would know."""
    handle = start(client, REFUSED[message])

    with pytest.raises(TaskFailed, match=message):
        handle.result(60)

    assert handle.describe().attempt == 1


@pytest.mark.parametrize(
    ("make", "ids", "words"), [(new_agent, "xx", "share the run_id"), (plain, "x", "plain Agent")]
)
def test_a_caught_refusal_still_fails_the_task(
    client: Client, make: Any, ids: str, words: str
) -> None:
    """Applications catch the errors of parallel runs, and would go on with too few answers."""

    async def handler() -> None:
        await asyncio.gather(*[answer(make(), run_id=one) for one in ids], return_exceptions=True)

    with pytest.raises(TaskFailed, match=words):
        start(client, handler).result(60)


@pytest.mark.parametrize("removed", ["search", "refund"])
def test_a_deploy_that_removes_a_called_tool_holds_the_task(client: Client, removed: str) -> None:
    """After the rollback it goes on with its approval."""
    tools = {"search": search, "refund": refund}

    async def handler() -> Any:
        clerk = new_agent()
        clerk.tools = list(tools.values())
        return await answer(clerk, [SEARCH], [REFUND])

    handle = start(client, handler)
    wait_until(lambda: handle.describe().state == "suspended")
    tool = tools.pop(removed)
    approve(client, handle)
    wait_until(lambda: format_state(handle.describe()) in {"held", "failed"})
    assert handle.describe().held

    tools[removed] = tool
    with InProcessWorker(client, tasks):
        handle.result(60)
    assert effects == ["search 1", "refund 2"]


class Amount(BaseModel):
    """The SDK cannot check a model without running its validators."""

    cents: int
    currency: str = Field("EUR", pattern=r"^\p{Lu}+$")


@pytest.mark.parametrize("amount", [{"cents": 2}, {"cents": "2"}, {"cents": 2, "currency": "EUR"}])
def test_a_call_with_a_valid_model_is_proposed(client: Client, amount: Any) -> None:
    """Its schema is stricter than pydantic, and has a pattern that `re` cannot read."""

    @function_tool(needs_approval=True)
    def pay(n: Amount | None) -> None:
        effects.append(str(n))

    handle = start(client, lambda: answer(new_agent(pay), [("pay", {"n": amount})]))
    approve(client, handle)

    result_of(handle)
    assert effects == ["cents=2 currency='EUR'"]


@pytest.mark.parametrize("change", ["required", "text", "model"])
def test_an_approved_call_waits_for_a_release_that_accepts_its_arguments(
    client: Client, change: str
) -> None:
    """The task must not succeed without the refund. A new optional parameter does no harm."""

    async def with_required(n: int, currency: str) -> None:
        effects.append(f"unapproved {n} {currency}")

    async def with_text(n: str) -> None:
        effects.append(n)

    async def with_model(n: Amount) -> None:
        effects.append(str(n))

    class WithOptional:
        async def __call__(self, n: int, currency: str = "EUR") -> None:
            effects.append(f"refund {n} {currency}")

    releases = [refund]

    def deploy(function: Any) -> None:
        releases.append(function_tool(function, name_override="refund", needs_approval=True))

    async def handler() -> Any:
        clerk = new_agent()
        clerk.tools = releases[-1:]
        return await answer(clerk, [REFUND])

    handle = start(client, handler)
    wait_until(lambda: handle.describe().state == "suspended")
    deploy({"required": with_required, "text": with_text, "model": with_model}[change])
    approve(client, handle)
    wait_until(lambda: format_state(handle.describe()) in {"held", "succeeded"})
    assert handle.describe().held

    deploy(WithOptional())
    with InProcessWorker(client, tasks):
        handle.result(60)
    assert effects == ["refund 2 EUR"]


def test_nobody_is_asked_to_approve_a_call_that_lacks_an_argument(
    client: Client, provider: LocalProvider
) -> None:
    """The model is told, so that it can correct the call."""
    result_of(start(client, lambda: answer(new_agent(), [("refund", {})])))

    assert "are missing: n" in provider.calls[-1].request["messages"][-1]["content"]
    assert effects == []


@pytest.mark.parametrize("cause", ["hold", "wait", "retry"])
def test_a_run_that_ends_in_a_tool_logs_no_fatal_exception(
    client: Client, caplog: pytest.LogCaptureFixture, cause: str
) -> None:
    """The SDK would report it with a traceback, although nothing has gone wrong."""

    @function_tool(needs_approval=cause == "hold")
    async def pay() -> None:
        if cause == "wait":
            await coordq.current_context().wait_approval("go")
        raise coordq.Retry(after="1h")

    tool = without_step(pay) if cause == "wait" else pay
    handle = start(client, lambda: answer(new_agent(tool), [("pay", {})]))
    wait_until(
        lambda: handle.describe().state == ("scheduled" if cause == "retry" else "suspended")
    )
    if cause == "hold":
        pay.needs_approval = False
        client.tasks.reject(handle.id)
        wait_until(lambda: handle.describe().held)

    assert "fatal exception" not in caplog.text


def test_a_tool_that_the_model_has_made_up_is_no_deploy(client: Client) -> None:
    """Not in the replay after a retry either."""
    handle = start(client, lambda: answer(new_agent(), [SEARCH], [("unknown", {})]))
    wait_until(lambda: handle.describe().state == "failed")
    client.tasks.retry(handle.id)

    with pytest.raises(TaskFailed, match="unknown"):
        handle.result(60)


def test_a_streamed_run_has_the_same_events_in_each_replay(
    client: Client, provider: LocalProvider
) -> None:
    """A handler may pass them on to its stream, which would otherwise drop and repeat them."""

    async def handler() -> Any:
        streamed = DurableRunner(emit=False).run_streamed(new_agent(), script([SEARCH], [REFUND]))
        async for event in streamed.stream_events():
            if event.type == "run_item_stream_event":
                await coordq.current_context().emit(event.name)
            elif event.type == "raw_response_event" and hasattr(event.data, "delta"):
                await coordq.current_context().emit(event.data.delta)
        return streamed.final_output, streamed.context_wrapper.usage.total_tokens

    handle = start(client, handler)
    client.tasks.approve(wait_until(client.tasks.approvals)[0].task_id)
    *items, _ = handle.stream(timeout=60)

    text = "Done: found 1, refunded 2"
    assert results == 2 * [(text, sum(call.tokens for call in provider.calls))]
    chunks = [item.chunk for item in items]
    call = ["tool_called", "tool_output"]
    assert chunks == ['{"n": 1}', *call, '{"n": 2}', *call, text, "message_output_created"]
    assert (effects, len(provider.calls)) == (["search 1", "refund 2"], 3)


def test_a_streamed_message_begins_empty_and_has_the_events_of_its_parts(client: Client) -> None:
    """ChatKit appends each delta to the message, and would show the text twice."""

    async def handler() -> Any:
        events = runner.run_streamed(new_agent(), "Hello").stream_events()
        return [event.data async for event in events if event.type == "raw_response_event"]

    added, part_added, delta, text_done, part_done, done, _ = result_of(start(client, handler))

    assert (added.item.content, part_added.part.text) == ([], "")
    assert delta.delta == text_done.text == part_done.part.text == "Hello"
    assert done.item.content == [part_done.part]


def test_an_agent_in_a_tool_may_report_its_events(client: Client, provider: LocalProvider) -> None:
    """`on_stream` makes the SDK run that agent as a stream."""
    seen: list[Any] = []

    async def handler() -> Any:
        expert = new_agent(name="expert").as_tool("ask", "", on_stream=seen.append)
        return await answer(new_agent(expert), [("ask", {"input": script([SEARCH])})])

    start(client, handler).result(60)

    assert results == 2 * ["Done: Done: found 1"]
    assert (effects, len(provider.calls), bool(seen)) == (["search 1"], 4, True)


def test_subclassing_an_instance_of_the_runner_is_explained() -> None:
    """It happens after `Runner = DurableRunner()` in an application that subclasses `Runner`."""
    with pytest.raises(TypeError, match="Subclass DurableRunner itself"):

        class Custom(runner):  # type: ignore[misc,valid-type]
            pass


def test_a_context_that_outlives_its_run_is_not_reset_by_a_replay(client: Client) -> None:
    """One at the top of a module has the data of other tasks by then."""
    cart = Cart()

    with pytest.raises(TaskFailed, match="which other runs share"):
        start(client, lambda: answer(new_agent(add), [("add", {})], context=cart)).result(60)


def test_a_step_does_not_store_what_another_task_has_put_into_a_shared_cache(
    client: Client,
) -> None:
    """That task may belong to another tenant."""
    cache: list[str] = []
    both_have_written = asyncio.Barrier(2)

    @function_tool
    async def remember() -> None:
        cache.append("private")
        await both_have_written.wait()

    def handler() -> Any:
        return answer(new_agent(remember), [("remember", {})], context={"cache": cache})

    for handle in [start(client, handler), start(client, handler)]:
        with pytest.raises(TaskFailed, match=r"context\.cache.*which other runs share"):
            handle.result(60)


def test_a_change_beside_a_tool_that_is_no_step_is_not_made_twice(client: Client) -> None:
    """The ordinary tool would store it, and the other tool makes it again in each replay."""
    has_started, has_added = asyncio.Event(), asyncio.Event()

    @function_tool
    async def slow() -> None:
        has_started.set()
        await has_added.wait()

    @function_tool
    async def count(run: RunContextWrapper[dict[str, int]]) -> None:
        await has_started.wait()
        run.context["total"] += 10
        has_added.set()

    def handler() -> Any:
        clerk = new_agent(slow, without_step(count))
        return answer(clerk, [("slow", {}), ("count", {})], context={"total": 0})

    with pytest.raises(TaskFailed, match="beside a non-durable tool"):
        start(client, handler).result(60)


class Login(BaseModel):
    token: str = Field(default="", exclude=True)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_an_excluded_field_is_not_stored_with_the_context(
    client: Client, *, is_replaced: bool
) -> None:
    """The result of a step leaves it out too."""

    @function_tool
    async def log_in(run: RunContextWrapper[dict[str, Login]]) -> None:
        if is_replaced:
            run.context["login"] = Login()
        run.context["login"].token = str(6 * 7)

    def handler() -> Any:
        return answer(new_agent(log_in), [("log_in", {})], context={"login": Login()})

    with pytest.raises(TaskFailed, match=r"Storing the .* at context\.login"):
        start(client, handler).result(60)
