"""What only LangChain has. Each task that succeeds is replayed, and must pay nothing more."""

# ruff: noqa: ARG001 - LangChain passes arguments by their names

from __future__ import annotations

import asyncio
import itertools
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, NamedTuple

import pytest
from pydantic import BaseModel, ValidationError

import coordq
from benchmarks.provider import HttpRefusal, LocalProvider, script
from coordq import Client, Context
from coordq.errors import TaskFailed
from coordq.testing import FakeContext, InProcessWorker
from tests.pages import DOCS
from tests.waiting import wait_until

pytest.importorskip("langchain")

from langchain.agents import create_agent, middleware
from langchain.agents.structured_output import ProviderStrategy
from langchain.chat_models import init_chat_model
from langchain.tools import ToolRuntime, tool
from langchain_core.documents import Document
from langchain_core.exceptions import ModelInvalidRequestError
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, RemoveMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.prompts import ChatPromptTemplate, MessagesPlaceholder
from langchain_core.runnables import RunnableLambda
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, Send, interrupt

from coordq.integrations.langchain import arun_agent, run_agent

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]

tasks = coordq.Agent("service")
paid: list[str] = []
results: list[Any] = []
deployed: list[Any] = []
run_options: dict[str, Any] = {}
call_ids = itertools.count()
Start = Callable[..., Any]


def prompt(text: str = "hi") -> Any:
    return {"messages": [("user", text)]}


def replay_once(state: Any) -> list[str]:
    results.append(state)
    if len(results) == 1:
        paid.append("replay")
        raise coordq.Retry
    return [message.text for message in state["messages"] if message.text]


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=2)
async def awaiting(ctx: Context, text: str = "hi") -> list[str]:
    agent = deployed[0]
    run = agent() if callable(agent) else arun_agent(agent, prompt(text), **run_options)
    return replay_once(await run)


@tasks.task(backoff=coordq.Backoff.fixed(0), max_attempts=2)
def blocking(text: str = "hi") -> list[str]:
    state = run_agent(deployed[0], prompt(text), **run_options)
    return replay_once(state)


@pytest.fixture(params=["awaiting", "blocking"])
def start(client: Client, request: pytest.FixtureRequest) -> Iterator[Start]:
    """Enqueues a task that runs an agent, in each kind of handler."""
    paid.clear()
    results.clear()
    run_options.clear()

    def enqueue(agent: Any, args: Any = None, **options: Any) -> Any:
        deployed[:] = [agent]
        return client.tasks.enqueue(request.param, args, **options)

    with InProcessWorker(client, tasks):
        yield enqueue
    assert "replay" not in paid[:-1]


only_async = pytest.mark.parametrize("start", ["awaiting"], indirect=True)


class Scripted(BaseChatModel):
    """Answers a prompt with its calls, and otherwise quotes the last message."""

    calls: list[tuple[str, Any]] = []  # noqa: RUF012 - pydantic copies it
    refuses: bool = False

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> Any:
        return self.bind()

    def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
        paid.append("model")
        if self.refuses:
            raise ModelInvalidRequestError("no")
        answer = AIMessage(f"<{messages[-1].text[:70]}>")
        if self.calls and messages[-1].type == "human":
            calls = [
                {"name": name, "args": args, "id": f"c{next(call_ids)}"}
                for name, args in self.calls
            ]
            answer = AIMessage("", tool_calls=calls)
        answer.usage_metadata = {"input_tokens": 7, "output_tokens": 3, "total_tokens": 10}
        return ChatResult(generations=[ChatGeneration(message=answer)])


@tool
def pay(n: int) -> str:
    """Fails at first for a negative amount."""
    paid.append(f"pay {n}")
    if n < 0 and coordq.current_context().attempt == 1:
        raise ConnectionError
    return f"paid {n}"


def new_agent(*numbers: int, uses: Any = pay, before: Any = None, **options: Any) -> Any:
    model = Scripted(calls=[(uses.name, {"n": n}) for n in numbers])
    layers = [before] if before else []
    return create_agent(model, [uses], middleware=layers, **{"name": "clerk", **options})


def next_request(client: Client, handle: Any) -> Any:
    wait_until(lambda: client.tasks.approvals(handle.id) or handle.describe().state.ended)
    assert not handle.describe().state.ended, handle.describe().error
    return client.tasks.approvals(handle.id)[0]


def approve(client: Client, handle: Any, value: Any = None) -> Any:
    request = next_request(client, handle)
    client.tasks.approve(handle.id, request=request.id, value=value)
    return request.proposal


def as_tool(expert: Any) -> Any:
    @tool
    def ask(n: int) -> str:
        """Asks the expert."""
        return str(expert.invoke(prompt(str(n)))["messages"][-1].text)

    return ask


def test_of_parallel_tools_only_the_failed_one_runs_again(client: Client, start: Start) -> None:
    """Tasks in progress depend on these keys."""
    handle = start(new_agent(1, -2))

    assert handle.result(60) == ["hi", "paid 1", "paid -2", "<paid -2>"]
    assert sorted(paid) == ["model", "model", "pay -2", "pay -2", "pay 1", "replay"]
    first, second = (call["id"] for call in results[1]["messages"][1].tool_calls)
    keys = [step.key for step in client.tasks.steps(handle.id)]
    assert {re.sub(r"model\[\w+]", "model[]", key) for key in keys} == {
        "clerk/<input>",
        "clerk/model",
        "clerk/model#1/model[]",
        "clerk/tools[0]",
        f"clerk/tools[0]#1/pay[{first}]",
        "clerk/tools[1]",
        f"clerk/tools[1]#1/pay[{second}]",
        "clerk/model 2",
        "clerk/model 2#1/model[]",
    }


def test_sub_agents_continue_with_the_call_that_failed(start: Start) -> None:
    """Their tool is retried as a whole, but must not pay again."""
    handle = start(new_agent(1, 2, uses=as_tool(new_agent(-5))))

    assert handle.result(60)[-1] == "<<paid -5>>"
    assert (paid.count("model"), paid.count("pay -5")) == (6, 4)


@pytest.mark.parametrize("mode", ["batched", "per_call"])
def test_each_call_is_approved_edited_or_rejected(client: Client, start: Start, mode: Any) -> None:
    """LangChain may ask about all calls in one interrupt."""
    review: Any = middleware.HumanInTheLoopMiddleware({"pay": True}, interrupt_mode=mode)
    handle = start(new_agent(1, 2, 3, before=review))

    for _ in range(3):
        request = next_request(client, handle)
        if request.proposal == {"tool": "pay", "args": {"n": 3}}:
            client.tasks.reject(handle.id, request=request.id, note="too much")
        else:
            approve(
                client, handle, {"args": {"n": 7}} if request.proposal["args"]["n"] == 2 else None
            )

    assert "too much" in str(handle.result(60))
    assert sorted(paid) == ["model", "model", "pay 1", "pay 7", "replay"]


@only_async
def test_a_reviewer_may_answer_in_the_form_of_langchain(client: Client, start: Start) -> None:
    """An existing user interface sends these."""
    handle = start(new_agent(1, 2, 3, before=middleware.HumanInTheLoopMiddleware({"pay": True})))
    edit = {"type": "edit", "edited_action": {"name": "pay", "args": {"n": 7}}}

    for decision in ({"type": "approve"}, edit, {"type": "reject"}):
        approve(client, handle, {"decisions": [decision]})

    handle.result(60)
    assert sorted(paid) == ["model", "model", "pay 1", "pay 7", "replay"]


@tool
def confirm(n: int) -> str:
    """Asks twice."""
    answers = f"{interrupt('sure?')} {interrupt('really?')}"
    paid.append(answers)
    return answers


def test_each_interrupt_of_a_tool_gets_its_own_answer(client: Client, start: Start) -> None:
    """The questions are equal, and their ids change in each run."""
    handle = start(new_agent(1, 2, uses=confirm))

    for _ in range(4):
        request = next_request(client, handle)
        value = f"{request.proposal}{'[0]' in request.key}"
        client.tasks.approve(handle.id, request=request.id, value=value)

    assert handle.result(60)[1:3] == ["sure?True really?True", "sure?False really?False"]
    assert len(paid) == 5


def test_a_tool_does_not_go_on_after_a_rejected_interrupt(client: Client, start: Start) -> None:
    """It might ignore a returned False."""
    handle = start(new_agent(1, uses=confirm))
    client.tasks.reject(handle.id, request=next_request(client, handle).id)

    with pytest.raises(TaskFailed, match="ApprovalRejected"):
        handle.result(60)
    assert paid == ["model"]


@pytest.mark.parametrize("is_step", [True, False])
def test_a_sub_agent_in_a_tool_asks_for_approvals(
    client: Client, start: Start, *, is_step: bool
) -> None:
    """The task cannot wait inside the tool's step, and the sub-agent must not start over."""
    ask = as_tool(new_agent(5, 6, before=middleware.HumanInTheLoopMiddleware({"pay": True})))
    ask.metadata = {"durable": is_step}

    handle = start(new_agent(1, uses=ask))

    assert [approve(client, handle)["args"]["n"] for _ in range(2)] == [5, 6]
    assert handle.result(60)[-1] == "<<paid 6>>"
    assert sorted(paid) == ["model", "model", "model", "model", "pay 5", "pay 6", "replay"]


def test_a_tool_that_is_no_step_may_wait(start: Start) -> None:
    """The error for an ordinary tool says how."""

    @tool
    def nap(n: int) -> str:
        """Waits."""
        coordq.current_context().sleep(0.01)
        return "awake"

    with pytest.raises(TaskFailed, match="The tool 'nap' is a step"):
        start(new_agent(1, uses=nap)).result(60)

    nap.metadata = {"durable": False}
    assert start(new_agent(1, uses=nap)).result(60)[-1] == "<awake>"


def test_a_handoff_passes_on_messages_whose_ids_change_in_each_run(start: Start) -> None:
    """With its old id, the prompt would be in the conversation twice."""

    @tool
    def transfer(n: int, runtime: ToolRuntime) -> Command[Any]:
        """Hands over."""
        paid.append("transfer")
        note = ToolMessage("over", tool_call_id=runtime.tool_call_id)
        update = {"messages": [*runtime.state["messages"], note]}
        return Command(goto="second", update=update, graph=Command.PARENT)

    team = StateGraph(MessagesState).add_edge(START, "first")
    team.add_node("first", new_agent(1, uses=transfer)).add_node("second", new_agent())

    handle = start(team.compile())

    assert handle.result(60) == ["hi", "over", "<over>"]
    assert [item.chunk for item in handle.stream() if item.chunk] == ["<over>"]


@only_async
def test_a_router_streams_only_its_answer(start: Start, provider: LocalProvider) -> None:
    """Its classifier and its experts write for its code, and not for readers."""
    model = init_chat_model("openai:first", base_url=provider.url, api_key="none")

    async def route() -> None:
        await model.with_structured_output(Delivery).ainvoke('{"day": "0001-01-01"}')
        await new_agent().ainvoke(prompt())
        await model.ainvoke("answer")

    async def handler() -> Any:
        return (await arun_agent(in_node(route), prompt(), version="v2")).value

    handle = start(handler)

    assert handle.result(60) == ["hi"]
    assert [item.chunk for item in handle.stream() if item.chunk] == ["answer"]


class Delivery(BaseModel):
    day: date


@pytest.mark.parametrize("start", ["blocking"], indirect=True)
def test_a_node_goes_on_with_the_draft_that_was_approved(client: Client, start: Start) -> None:
    """LangGraph starts the node again after each answer, and a model would write another text."""
    model = Scripted()

    def write(state: MessagesState) -> Any:
        drafts = []
        for topic in "ab":
            drafts.append(model.invoke(topic))
            interrupt(drafts[-1].text)
        return {"messages": drafts}

    handle = start(StateGraph(MessagesState).add_node(write).add_edge(START, "write").compile())

    assert [approve(client, handle), approve(client, handle)] == ["<a>", "<b>"]
    assert handle.result(60) == ["hi", "<a>", "<b>"]
    assert paid == ["model", "model", "replay"]


class Row(NamedTuple):
    number: int


@only_async
def test_commands_and_artifacts_keep_their_types(start: Start) -> None:
    """The code after the agent reads them. What cannot be stored is refused."""
    artifact = [Document("a"), Delivery(day=date.min), (1, {2: b"\xff", "$": {3}}), Send("a", 1)]
    artifact += [Row(1), Counter("aa")]

    @tool
    def tidy(n: int, runtime: ToolRuntime) -> Command[Any]:
        """Removes the prompt."""
        note = ToolMessage("done", tool_call_id=runtime.tool_call_id, artifact=artifact)
        return Command(update={"messages": [RemoveMessage(runtime.state["messages"][0].id), note]})

    assert start(new_agent(1, uses=tidy)).result(60) == ["done", "<done>"]
    assert results[1]["messages"][1].artifact == artifact
    assert list(map(type, results[1]["messages"][1].artifact)) == list(map(type, artifact))

    paid.clear()
    artifact.append(object())
    with pytest.raises(TaskFailed, match="the tool 'tidy' has a builtins:object"):
        start(new_agent(1, uses=tidy)).result(60)


def test_a_structured_response_has_its_type_in_a_replay(start: Start) -> None:
    """Only the model's answer is stored."""
    model = Scripted(calls=[("Delivery", {"day": "0001-01-01"})])

    start(create_agent(model, response_format=Delivery)).result(60)

    assert [state["structured_response"] for state in results] == [Delivery(day=date.min)] * 2


@only_async
def test_runs_in_sequence_and_in_parallel_keep_their_own_answers(start: Start) -> None:
    """They all have the same agent and the same nodes."""
    clerk = new_agent()
    fan_out = StateGraph(MessagesState).add_node("one", clerk)
    fan_out.add_conditional_edges(START, lambda _: [Send("one", prompt(text)) for text in "ef"])

    async def both(state: Any = None) -> Any:
        states = await asyncio.gather(*[arun_agent(clerk, prompt(one)) for one in "cd"])
        return {"messages": [one["messages"][-1] for one in states]}

    async def handler() -> Any:
        nested = StateGraph(MessagesState).add_node("both", both).add_edge(START, "both")
        states = [await arun_agent(clerk, prompt(text)) for text in "ab"] + [await both()]
        states += [await arun_agent(graph.compile(), prompt()) for graph in (fan_out, nested)]
        return {
            "messages": [one for state in states for one in state["messages"] if one.type == "ai"]
        }

    assert "".join(start(handler).result(60)) == "<a><b><c><d><e><f><c><d>"


@pytest.mark.long
@only_async
@pytest.mark.filterwarnings("ignore:.*beta")
def test_the_tools_of_an_mcp_server_are_steps(client: Client, start: Start) -> None:
    """The connection is open when the task is suspended."""
    pytest.importorskip("fastmcp")
    import fastmcp
    from langchain.mcp import MCPAdapter

    server = fastmcp.FastMCP("bank")

    @server.tool
    def transfer(n: int) -> str:
        paid.append("transfer")
        return f"sent {n}"

    async def handler() -> Any:
        async with MCPAdapter(server) as bank:
            (remote,) = await bank.list_tools()
            review: Any = middleware.HumanInTheLoopMiddleware({"transfer": True})
            return await arun_agent(new_agent(4, uses=remote, before=review), prompt())

    handle = start(handler)
    approve(client, handle)

    assert handle.result(60)[-1] == "<sent 4>"
    assert paid == ["model", "transfer", "model", "replay"]


# -- LangGraph and deepagents --------------------------------------------------------------------


@dataclass
class Chat:
    messages: Annotated[list[Any], add_messages]


def react_graph(uses: Any, *numbers: int, route: Any = tools_condition) -> Any:
    model = Scripted(calls=[(uses.name, {"n": n}) for n in numbers])

    async def think_async(state: Chat) -> Any:
        return {"messages": [await model.ainvoke(state.messages)]}

    think = RunnableLambda(lambda state: {"messages": [model.invoke(state.messages)]}, think_async)
    graph = StateGraph(Chat).add_node("think", think).add_node("tools", ToolNode([uses]))
    graph.add_edge(START, "think").add_conditional_edges("think", route)
    return graph.add_edge("tools", "think").compile()


def test_each_call_in_a_tool_node_is_a_step(start: Start) -> None:
    """They share one node."""
    graph = react_graph(pay, 1, -2)

    assert start(graph).result(60) == ["hi", "paid 1", "paid -2", "<paid -2>"]
    assert sorted(paid) == ["model", "model", "pay -2", "pay -2", "pay 1", "replay"]


def test_a_node_of_the_user_calls_tools(client: Client, start: Start) -> None:
    """They run in parallel, two are equal, and the node starts again after its interrupt."""
    whole_call = {"type": "tool_call", "name": "pay", "id": "c", "args": {"n": 3}}
    calls: Any = [{"n": 1}, {"n": -2}, {"n": 1}, whole_call]

    def review(receipts: list[Any]) -> Any:
        interrupt("fine?")
        return {"messages": receipts}

    async def act_async(state: Any) -> Any:
        return review(await pay.abatch(calls))

    act = RunnableLambda(lambda _: review(pay.batch(calls)), act_async)
    handle = start(StateGraph(MessagesState).add_node("act", act).add_edge(START, "act").compile())
    approve(client, handle)

    assert handle.result(60) == ["hi", "paid 1", "paid -2", "paid 1", "paid 3"]
    assert sorted(paid) == ["pay -2", "pay -2", "pay 1", "pay 1", "pay 3", "replay"]


@only_async
def test_wrong_arguments_for_a_nodes_tool_are_not_retried(client: Client, start: Start) -> None:
    """The node can pass the error to the model at once."""

    async def call() -> None:
        with pytest.raises(ValidationError):
            await pay.ainvoke({}, {"configurable": {"user": "ann"}})

    handle = start(in_node(call))
    handle.result(60)

    assert [step.attempt for step in client.tasks.steps(handle.id) if "pay" in step.key] == [1]


@only_async
@pytest.mark.parametrize("has_template", [False, True])
def test_readers_get_one_result_for_each_call(start: Start, *, has_template: bool) -> None:
    """After a handoff, a supervisor also reads the results of calls that readers have not seen."""
    run_options["events"] = True
    model: Any = Scripted(calls=[("transfer", {})])
    if has_template:
        model = ChatPromptTemplate([MessagesPlaceholder("messages")]) | model

    async def supervise() -> None:
        handoff = await model.ainvoke(["hi"])
        result = {"role": "tool", "tool_call_id": handoff.tool_calls[0]["id"], "content": "away"}
        messages = [handoff, result, AIMessage("done"), ToolMessage("back", tool_call_id="unseen")]
        await model.ainvoke(messages)
        await model.ainvoke(messages)

    handle = start(in_node(supervise))
    handle.result(60)

    events = [item.chunk for item in handle.stream() if isinstance(item.chunk, dict)]
    assert [event["content"] for event in events if "content" in event] == ["away"]


def test_a_tool_in_a_tool_node_may_interrupt(client: Client, start: Start) -> None:
    """LangGraph starts the node again after each answer."""
    handle = start(react_graph(confirm, 1))

    assert [approve(client, handle, value) for value in "ab"] == ["sure?", "really?"]
    assert handle.result(60)[-1] == "<a b>"


@pytest.mark.parametrize("form", ["one node", "one node, no steps", "a node for each call"])
def test_a_tool_may_interrupt_beside_other_calls(client: Client, start: Start, form: str) -> None:
    """LangGraph would run the whole ToolNode again, and could swap the answers."""

    @tool
    def ask(n: int, runtime: ToolRuntime[Any, Any]) -> str:
        """Asks unless the number is 0."""
        answer = interrupt(n) if n else "nothing"
        paid.append(f"ask {n}")
        return f"{n} got {answer}" if "hi" in str(runtime.state) else "no state"

    def send_each_call(state: Chat) -> list[Send]:
        return [Send("tools", [call]) for call in state.messages[-1].tool_calls]

    ask.metadata = {"durable": "no steps" not in form}
    route = send_each_call if "each call" in form else tools_condition
    handle = start(react_graph(ask, 0, 1, 2, route=route))
    for _ in range(2):
        request = next_request(client, handle)
        client.tasks.approve(handle.id, request=request.id, value=request.proposal * 10)

    assert handle.result(60)[1:4] == ["0 got nothing", "1 got 10", "2 got 20"]
    assert sorted(entry for entry in paid if "ask" in entry) == ["ask 0", "ask 1", "ask 2"]


@only_async
def test_a_supervisor_hands_over_to_a_graph_that_a_function_calls(start: Start) -> None:
    """The library langgraph-supervisor builds its graph in this way."""
    worker = react_graph(pay, 1)

    @tool
    def transfer(n: int) -> Command[Any]:
        """Hands over."""
        paid.append("transfer")
        return Command(goto="work", graph=Command.PARENT)

    async def work(state: MessagesState) -> Any:
        return await worker.ainvoke(state)

    team = StateGraph(MessagesState).add_node("lead", react_graph(transfer, 1)).add_node(work)

    assert start(team.add_edge(START, "lead").compile()).result(60)[-1] == "<paid 1>"
    assert paid == ["model", "transfer", "model", "pay 1", "model", "replay"]


def test_a_model_in_a_tool_counts_for_the_budget(client: Client, start: Start) -> None:
    """Nobody has pointed it out."""
    handle = start(new_agent(1, uses=as_tool(create_agent(Scripted()))), budget=1000)

    assert handle.result(60)[-1] == "<<1>>"
    assert client.tasks.budgets(handle.id)[0].spent == 30


def deep_agent(*calls: tuple[str, Any], **options: Any) -> Any:
    deepagents = pytest.importorskip("deepagents")
    model = Scripted(calls=list(calls))
    return deepagents.create_deep_agent(model, [pay], **options)


def write_file(name: str) -> tuple[str, Any]:
    return "write_file", {"file_path": f"/{name}", "content": name}


def test_a_deep_agent_keeps_its_files_in_a_replay(start: Start) -> None:
    """Its tools write them to the graph's state directly."""
    start(deep_agent(write_file("a"), write_file("b"))).result(60)

    assert set(results[1]["files"]) == {"/a", "/b"}
    assert results[1]["files"] == results[0]["files"]


def test_parallel_writes_to_one_file_keep_their_order(client: Client, start: Start) -> None:
    """The tool that writes last is the first to be called, and the first to finish."""
    deepagents = pytest.importorskip("deepagents")
    files = deepagents.backends.StateBackend()
    created, may_finish = threading.Event(), threading.Event()

    @tool
    def edit() -> None:
        """Changes the file of the other tool."""
        assert created.wait(60)
        files.edit("/a", "draft", "final")

    @tool
    def create() -> None:
        """Writes at its start."""
        files.write("/a", "draft")
        created.set()
        assert may_finish.wait(60)

    calls: Any = [{"name": name, "args": {}, "id": name} for name in ("edit", "create")]
    graph = StateGraph(deepagents.middleware.filesystem.FilesystemState)
    graph.add_node("ask", RunnableLambda(lambda _: {"messages": [AIMessage("", tool_calls=calls)]}))
    graph.add_node("tools", ToolNode([edit, create]))
    handle = start(graph.add_edge(START, "ask").add_edge("ask", "tools").compile())
    wait_until(lambda: any("edit" in step.key for step in client.tasks.steps(handle.id)))
    may_finish.set()
    handle.result(60)

    assert [state["files"]["/a"]["content"] for state in results] == ["final", "final"]


@only_async
def test_a_deep_agents_summary_is_paid_once(start: Start) -> None:
    """Its middleware calls the model itself."""
    deepagents = pytest.importorskip("deepagents")
    model = Scripted(profile={"max_input_tokens": 20_000})
    chat = {"messages": [(role, "word " * 800) for role in ["user", "ai"] * 10 + ["user"]]}

    clerk = deepagents.create_deep_agent(model)

    start(lambda: arun_agent(clerk, chat)).result(60)

    assert paid == ["model", "model", "replay"]


def test_a_deep_agents_sub_agent_is_approved_and_counted(client: Client, start: Start) -> None:
    """Deepagents builds it, and calls it from a tool."""
    model = Scripted(calls=[("pay", {"n": 5}), write_file("a")])
    expert = {"name": "expert", "description": "Pays.", "system_prompt": "Pay.", "model": model}
    task = "task", {"description": "go", "subagent_type": "expert"}
    handle = start(deep_agent(task, subagents=[expert], interrupt_on={"pay": True}))

    assert approve(client, handle) == {"tool": "pay", "args": {"n": 5}}
    handle.result(60)
    assert paid == ["model", "model", "pay 5", "model", "model", "replay"]
    assert sum(step.cost or 0 for step in client.tasks.steps(handle.id)) == 40
    assert set(results[1]["files"]) == {"/a"}


@pytest.mark.parametrize("is_deep", [False, True])
def test_a_checkpointer_keeps_the_chat_across_tasks(start: Start, *, is_deep: bool) -> None:
    """Each task is replayed. A deep agent stores only the changes of its messages."""
    build = deep_agent if is_deep else new_agent
    thread: Any = {"configurable": {"thread_id": "ann"}}
    chat = build(checkpointer=InMemorySaver()).with_config(thread)
    chat.invoke(prompt("a"))

    for text in "bc":
        results.clear()
        paid.clear()
        texts = start(chat, {"text": text}).result(60)
    paid.clear()

    assert texts == ["a", "<a>", "b", "<b>", "c", "<c>"]
    assert [one.text for one in chat.invoke(prompt("d"))["messages"]] == [*texts, "d", "<d>"]


def test_a_thread_that_is_written_twice_has_each_message_once(start: Start) -> None:
    """As after a crash between the checkpointer's write and the end of the step."""
    writes = itertools.count()

    class LosesFirstReply(InMemorySaver):
        def put(self, *args: Any, **kwargs: Any) -> Any:
            saved = super().put(*args, **kwargs)
            if next(writes) == 0:
                raise ConnectionError
            return saved

    thread: Any = {"configurable": {"thread_id": "ann"}}
    chat = new_agent(checkpointer=LosesFirstReply()).with_config(thread)

    start(chat).result(60)

    assert [one.text for one in chat.get_state(thread).values["messages"]] == ["hi", "<hi>"]


def test_a_run_does_not_overwrite_the_turn_of_another(start: Start, client: Client) -> None:
    """The other turn would vanish from the chat without a trace."""
    thread: Any = {"configurable": {"thread_id": "ann"}}
    reads = itertools.count()
    has_read = threading.Event()
    # The test starts this thread, so it runs outside the task, as another process would.
    other = threading.Thread(target=lambda: has_read.wait(60) and chat.invoke(prompt("a"), thread))
    other.start()

    class ContinuedMeanwhile(InMemorySaver):
        def get_tuple(self, config: Any) -> Any:
            found = super().get_tuple(config)
            if next(reads) == 0:
                has_read.set()
                other.join()
            return found

    chat = new_agent(checkpointer=ContinuedMeanwhile()).with_config(thread)
    handle = start(chat)

    with pytest.raises(TaskFailed, match=r"Another run has continued.*--from '(.*)'") as failure:
        handle.result(60)
    assert [one.text for one in chat.get_state(thread).values["messages"]] == ["a", "<a>"]

    results.clear()
    paid.clear()
    client.tasks.retry(handle.id, from_step=str(failure.value).split("--from '")[1].split("'")[0])
    assert handle.result(60) == ["a", "<a>", "hi", "<hi>"]


# -- with OpenAI's client ------------------------------------------------------------------------


@pytest.mark.parametrize(("emit", "responses"), [(True, False), (True, True), (False, False)])
def test_a_providers_structured_response_is_counted_once(
    client: Client, start: Start, provider: LocalProvider, *, emit: bool, responses: bool
) -> None:
    """The client has another path for these, and parses them itself. It must not retry."""
    model = init_chat_model(
        "openai:first", base_url=provider.url, api_key="none", use_responses_api=responses
    )
    run_options.update(emit=emit, limits=["model"])
    clerk = create_agent(model, response_format=ProviderStrategy(Delivery))
    client.limits.set("model", quota="100000/365d")
    provider.refuse_next = [HttpRefusal(429, headers={"retry-after": "0.01"}), HttpRefusal(503)]

    handle = start(clerk, args={"text": '{"day": "0001-01-01"}'})
    handle.result(60)

    assert [state["structured_response"] for state in results] == [Delivery(day=date.min)] * 2
    (call,) = provider.calls
    step = client.tasks.steps(handle.id)[1]
    assert (step.cost, step.attempt) == (call.tokens, 2)
    wait_until(lambda: client.limits.get("model").spent >= call.tokens)


def test_the_example_of_the_guide(
    client: Client, provider: LocalProvider, new_thread_worker: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It runs as it is written."""
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    new_thread_worker(targets=[str(DOCS / "examples/agents/langchain_support.py")])

    handle = client.tasks.enqueue("help_customer", {"message": script([("refund", {"order": 7})])})

    assert approve(client, handle) == {"tool": "refund", "args": {"order": 7}}
    assert handle.result(60) == "Done: refunded"


# -- other middleware ----------------------------------------------------------------------------


def summarizing(model: BaseChatModel) -> Any:
    return middleware.SummarizationMiddleware(model, trigger=("messages", 3), keep=("messages", 2))


def test_a_summary_is_paid_once_and_is_not_streamed(client: Client, start: Start) -> None:
    """The middleware calls its model itself."""
    handle = start(new_agent(1, before=summarizing(Scripted())))

    assert "summary" in handle.result(60)[0]
    assert sum(step.cost for step in client.tasks.steps(handle.id)) == 30
    assert [item.chunk for item in handle.stream() if item.chunk] == ["<paid 1>"]


@pytest.mark.parametrize("delegates", [False, True])
def test_readers_get_no_text_that_is_yet_to_be_filtered(start: Start, *, delegates: bool) -> None:
    """The filter sees an answer only when it is complete, and never that of a sub-agent."""
    redact: Any = middleware.PIIMiddleware("amount", detector="4711", apply_to_output=True)
    handle = start(new_agent(4711, uses=as_tool(new_agent()) if delegates else pay, before=redact))

    assert "REDACTED" in handle.result(60)[-1]
    assert not [item.chunk for item in handle.stream() if item.chunk]


def test_the_selection_of_tools_is_paid_once(start: Start) -> None:
    """It shares its node with the agent's own call."""
    model = Scripted(calls=[("ToolSelectionResponse", {"tools": ["pay"]})])
    selector: Any = middleware.LLMToolSelectorMiddleware(model=model)

    assert start(new_agent(1, before=selector)).result(60)[-1] == "<paid 1>"
    assert paid.count("model") == 4


def test_a_replay_falls_back_without_asking_the_first_model(start: Start) -> None:
    """The stored error has to lead the middleware the same way."""
    layers: Any = [middleware.ModelFallbackMiddleware(Scripted())]

    assert start(create_agent(Scripted(refuses=True), middleware=layers)).result(60)[-1] == "<hi>"
    assert paid == ["model", "model", "replay"]


def test_middleware_cannot_turn_a_used_up_budget_into_an_answer(start: Start) -> None:
    """The task would succeed, with the error as its text."""
    retry: Any = middleware.ModelRetryMiddleware(initial_delay=0)
    clerk = new_agent(before=retry)
    twice = StateGraph(MessagesState).add_sequence([("a", clerk), ("b", clerk)])

    with pytest.raises(TaskFailed, match="BudgetExceeded"):
        start(twice.add_edge(START, "a").compile(), budget=5).result(60)
    assert paid == ["model"]


def test_a_tool_keeps_its_idempotency_key_when_middleware_retries_it(start: Start) -> None:
    """The first attempts may have had their effect."""
    keys = []

    @tool
    def charge(n: int) -> str:
        """Needs more attempts than a step has."""
        keys.append(coordq.current_context().idempotency_key)
        return str(n / (len(keys) // 3))

    start(new_agent(1, uses=charge, before=middleware.ToolRetryMiddleware(initial_delay=0))).result(
        60
    )

    assert keys == [keys[0]] * 3


# -- what is refused -----------------------------------------------------------------------------


def in_node(function: Callable[[], Any]) -> Any:
    async def node(state: MessagesState) -> None:
        await function()

    return StateGraph(MessagesState).add_node(node).add_edge(START, "node").compile()


@tool
def collect(n: int, runtime: ToolRuntime[Any]) -> str:
    """Writes into a list of the handler."""
    (runtime.context or runtime.config["configurable"])["found"].append(n)
    return "noted"


@only_async
@pytest.mark.parametrize("place", ["context", "config"])
def test_what_tools_in_threads_have_collected_is_restored(start: Start, place: str) -> None:
    """The threads may end in any order, but the replay has to get the same one."""
    lists: list[list[int]] = []

    def run() -> Any:
        lists.append([])
        data = {"found": lists[-1]}
        options: Any = {place: data if place == "context" else {"configurable": data}}
        return arun_agent(new_agent(*range(6), uses=collect), prompt(), **options)

    start(run).result(60)

    assert lists[0] == lists[1]
    assert sorted(lists[0]) == list(range(6))


OWN_THREAD: Any = {"configurable": {"thread_id": "1"}}
REFUSED: dict[str, Callable[[], Any]] = {
    "A checkpointer in": lambda: in_node(lambda: new_agent(checkpointer=True).ainvoke(prompt())),
    "only the outermost": lambda: in_node(
        lambda: new_agent(checkpointer=InMemorySaver()).ainvoke(prompt(), OWN_THREAD)
    ),
    "inside a chain": lambda: (
        lambda: arun_agent(
            RunnableLambda(prompt) | new_agent(checkpointer=InMemorySaver()), "hi", OWN_THREAD
        )
    ),
    "interrupt_before": lambda: new_agent(interrupt_before=["tools"]),
    "ShellToolMiddleware": lambda: new_agent(before=middleware.ShellToolMiddleware()),
    "Await arun_agent": lambda: lambda: run_agent(new_agent(), prompt()),
    "A checkpoint_id": lambda: (
        lambda: arun_agent(new_agent(), prompt(), {"configurable": {"checkpoint_id": "1"}})
    ),
    "run_id": lambda: lambda: asyncio.gather(*[arun_agent(new_agent(), prompt()) for _ in "ab"]),
}


@only_async
@pytest.mark.filterwarnings("ignore:.*beta")
@pytest.mark.parametrize("words", REFUSED)
def test_what_a_replay_would_get_wrong_is_refused_by_name(start: Start, words: str) -> None:
    """None of these is retried."""
    handle = start(REFUSED[words]())

    with pytest.raises(TaskFailed, match=words):
        handle.result(60)
    assert handle.describe().error["reason"] in {"no-durable-context", "ambiguous-key"}


async def test_an_agent_also_runs_outside_tasks_and_with_a_fake_context() -> None:
    """Scripts and unit tests use the same code."""
    deployed[:] = [new_agent(-1, before=middleware.HumanInTheLoopMiddleware({"pay": True}))]
    results[:] = ["no replay"]
    ctx = FakeContext(approval=coordq.Approval())

    assert await awaiting(ctx) == ["hi", "paid -1", "<paid -1>"]
    assert ctx.emitted == ["<paid -1>"]
    assert (await arun_agent(new_agent(1), prompt()))["messages"][-1].text == "<paid 1>"
    assert run_agent(new_agent(1), prompt())["messages"][-1].text == "<paid 1>"


def test_the_model_is_told_if_an_approved_call_no_longer_fits(start: Start, client: Client) -> None:
    """The task is not held, since other middleware may complete a call after its approval."""

    @tool("pay")
    def with_currency(n: int, currency: str) -> None:
        """Has a new parameter."""
        paid.append(currency)

    review = middleware.HumanInTheLoopMiddleware[Any, Any, Any]({"pay": True})
    handle = start(new_agent(1, before=review))
    wait_until(lambda: handle.describe().state == "suspended")
    deployed[:] = [new_agent(1, uses=with_currency, before=review)]
    client.tasks.approve(handle.id)

    assert "currency: Field required" in handle.result(60)[-2]
    assert paid == ["model", "model", "replay"]
