"""A graph keeps LangGraph's promises. Each task that succeeds is replayed once more."""

# ruff: noqa: ARG001 - LangGraph passes arguments by their names

from __future__ import annotations

import asyncio
import itertools
import json
import operator
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, TypedDict

import pytest
from pydantic import BaseModel

import coordq
from benchmarks.provider import LocalProvider
from coordq import Client
from coordq.errors import TaskFailed
from coordq.testing import FakeContext, InProcessWorker
from coordq.work.replay.inspection.threads import error_handled_by
from tests.fixtures.commands import Shell
from tests.integrations.any_agent.support import shown_text
from tests.waiting import wait_until

pytest.importorskip("langchain")

from langchain.chat_models import init_chat_model
from langchain.tools import ToolRuntime, tool
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, RemoveMessage
from langchain_core.output_parsers import StrOutputParser
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.prompts import ChatPromptTemplate
from langchain_core.runnables import RunnableLambda
from langgraph.channels import UntrackedValue
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_stream_writer
from langgraph.func import entrypoint
from langgraph.graph import END, START, StateGraph, add_messages
from langgraph.prebuilt import ToolNode
from langgraph.runtime import Runtime
from langgraph.store.base import BaseStore
from langgraph.store.memory import InMemoryStore
from langgraph.types import RetryPolicy, Send, interrupt

from coordq.integrations.langchain import arun_agent, run_agent

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]

agent = coordq.Agent("graphs")


@dataclass
class Scene:
    """A graph, and what has happened while a task ran it."""

    client: Client
    handler: str
    graph: Any = None
    options: Callable[[], dict[str, Any]] = dict
    input: Callable[[], Any] = lambda: {
        "messages": [("user", "hi")],
        "log": [],
        "data": {"seen": []},
    }
    effects: list[str] = field(default_factory=list)
    states: list[Any] = field(default_factory=list)
    """The graph's result in the run that finished it, and in the replay."""
    handle: Any = None

    def start(self, graph: Any, **task_options: Any) -> None:
        self.graph = graph
        self.handle = self.client.tasks.enqueue(self.handler, {}, **task_options)

    def run(self, graph: Any, **task_options: Any) -> Any:
        self.start(graph, **task_options)
        return self.finish()

    def finish(self) -> Any:
        """Approves each request with its own proposal, and returns the replay's result."""
        while not self.handle.describe().state.ended:
            for request in wait_until(self._requests_or_end) or ():
                if request:
                    self.client.tasks.approve(
                        self.handle.id, request=request.id, value=request.proposal
                    )
        self.handle.result()
        return self.states[-1]

    def _requests_or_end(self) -> list[Any]:
        has_ended = self.handle.describe().state.ended
        return [None] if has_ended else self.client.tasks.approvals(self.handle.id)[:1]

    def chunks(self) -> list[Any]:
        """Returns what a reader shows who applies the drops."""
        kept: list[Any] = []
        for item in self.handle.stream():
            if item.kind == "chunk":
                kept.append(item)
            elif item.kind == "drop":
                kept = [one for one in kept if one.step != item.step or one.index < item.index]
        return [one.chunk for one in kept]


scenes: list[Scene] = []


def note(effect: str) -> int:
    scenes[0].effects.append(effect)
    return scenes[0].effects.count(effect)


def arguments() -> tuple[Any, Any]:
    graph = scenes[0].graph
    return graph() if callable(graph) else graph, scenes[0].input()


def replay_once(state: Any) -> None:
    scenes[0].states.append(state)
    if len(scenes[0].states) == 1:
        raise coordq.Retry


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
async def awaiting() -> None:
    replay_once(await arun_agent(*arguments(), **scenes[0].options()))


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
def blocking() -> None:
    replay_once(run_agent(*arguments(), **scenes[0].options()))


@agent.task(backoff=coordq.Backoff.fixed(0), max_attempts=3)
def on_own_loop() -> None:
    replay_once(asyncio.run(arun_agent(*arguments(), **scenes[0].options())))


@agent.task
def double(n: int) -> int:
    return 2 * n


@pytest.fixture(params=["awaiting", "blocking"])
def scene(client: Client, request: pytest.FixtureRequest) -> Iterator[Scene]:
    scenes[:] = [Scene(client, request.param)]
    with InProcessWorker(client, agent):
        yield scenes[0]


def only(*handlers: str) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("scene", handlers, indirect=True)


class Writer(BaseChatModel):
    """Like a real model, it never gives the same answer twice."""

    @property
    def _llm_type(self) -> str:
        return "writer"

    def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
        topic = messages[-1].text
        answer = AIMessage(f"{topic} v{note(f'model {topic}')}")
        answer.usage_metadata = {"input_tokens": 7, "output_tokens": 3, "total_tokens": 10}
        return ChatResult(generations=[ChatGeneration(message=answer)])


class State(TypedDict):
    messages: Annotated[list[Any], add_messages]
    log: Annotated[list[Any], operator.add]
    data: Any


def sequence(*nodes: Any, state: Any = State, **options: Any) -> Any:
    graph = StateGraph(state).add_sequence(nodes)
    return graph.add_edge(START, nodes[0].__name__).compile(**options)


def parallel(*nodes: Any) -> Any:
    graph = StateGraph(State)
    for node in nodes:
        graph.add_node(node).add_edge(START, node.__name__)
    return graph.compile()


def confirm(state: Any) -> None:
    interrupt("fine?")


# -- Finished nodes -------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "graphs", [["subgraphs", "tools"], pytest.param([], marks=pytest.mark.long)], ids=["two", "all"]
)
def test_a_graph_is_as_safe_as_on_its_own_checkpointer(
    client: Client, redis_url: str, tmp_path: Path, graphs: list[str]
) -> None:
    """Each node has an approval, and is killed before and after it."""
    pytest.importorskip("langgraph.checkpoint.sqlite")
    command: Any = [sys.executable, Path(__file__).with_name("killed_graphs.py"), tmp_path, *graphs]
    environment = os.environ | {"COORDQ_URL": redis_url, "COORDQ_NAMESPACE": client.namespace}

    output = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout

    for name, runs in json.loads(output).items():
        theirs, ours = runs["langgraph"], runs["coordq"]
        assert (name, ours["result"]) == (name, theirs["result"])
        assert ours["kills"] == theirs["kills"] > 0
        assert ours["effects"].keys() == theirs["effects"].keys()
        for effect, count in ours["effects"].items():
            assert count <= theirs["effects"][effect], (name, effect)
            # A node starts once, and again after each of its two kills and after its approval.
            assert count <= {"model": 1, "start": 4}.get(effect.split()[0], count), (name, effect)


@only("awaiting", "blocking", "on_own_loop")
def test_a_finished_node_and_its_router_do_not_run_again(scene: Scene) -> None:
    """The router's choice could differ in a replay."""

    def search(state: State) -> Any:
        return {"log": [f"page {note('search')}"]}

    graph = StateGraph(State).add_node(search).add_node(confirm).add_edge(START, "search")
    graph.add_conditional_edges("search", lambda _: "search" if note("route") < 2 else "confirm")

    assert scene.run(graph.compile())["log"] == ["page 1", "page 2"]
    assert scene.effects == ["search", "route"] * 2


def test_a_sub_agent_before_an_interrupt_runs_once(scene: Scene) -> None:
    """Its input has changed meanwhile, but the draft that was approved has to be sent."""

    def reserve(state: State) -> Any:
        return {"log": [f"room {note('reserve')}"]}

    def offer(state: State) -> Any:
        draft = sequence(reserve).invoke({"data": f"time {note('offer')}"})["log"]
        return {"log": [draft, interrupt(draft)]}

    assert scene.run(sequence(offer))["log"] == [["room 1"], ["room 1"]]
    assert scene.effects == ["offer", "reserve", "offer"]


@dataclass
class Account:
    visits: list[str] = field(default_factory=list)
    count: int = 0


def test_changes_in_place_take_effect_once(scene: Scene) -> None:
    """Parallel nodes change the state and the context, and return all of the state or nothing."""
    accounts: list[Account] = []
    lock = threading.Lock()

    def new_options() -> dict[str, Any]:
        accounts.append(Account())
        return {"context": accounts[-1]}

    def visit(sent: Any, runtime: Runtime[Account]) -> None:
        with lock:
            note("visit")
            sent["data"]["seen"].append(sent["name"])
            runtime.context.visits.append(sent["name"])
            runtime.context.count += 1

    def sign(state: State) -> Any:
        state["messages"][-1].name = "ann"
        state["messages"].append(AIMessage("signed"))
        state["data"] = {**state["data"], "title": "t" * 50}
        return state

    def fan_out(state: State) -> list[Send]:
        return [Send("visit", {"data": state["data"], "name": name}) for name in "abcdefgh"]

    graph: Any = StateGraph(State)
    graph.add_node("visit", visit).add_sequence([sign, confirm])
    graph.add_conditional_edges(START, fan_out).add_edge("visit", "sign")
    scene.options = new_options

    state = scene.run(graph.compile())

    assert (state["data"]["seen"], state["data"]["title"]) == (accounts[0].visits, "t" * 50)
    assert [(one.name, one.text) for one in state["messages"]] == [("ann", "hi"), (None, "signed")]
    assert accounts[-1] == Account(accounts[0].visits, 8)
    assert scene.effects == ["visit"] * 8


def test_threads_restore_changes_in_their_order(
    scene: Scene, request: pytest.FixtureRequest
) -> None:
    """A thread that has got its node's record may be overtaken before it applies the changes."""
    accounts: list[Account] = []
    first_is_stored = threading.Event()
    was_overtaken = threading.Event()
    first_caller = threading.Lock()

    def hold_back_first_thread(frame: Any, event: str, _: object) -> None:
        if len(accounts) > 1 and frame.f_code.co_qualname == "ToolChanges.apply":
            if event == "call" and first_caller.acquire(blocking=False):
                was_overtaken.wait(0.5)  # It ends at once unless the others wait for this thread.
            elif event == "return":
                was_overtaken.set()

    def new_options() -> dict[str, Any]:
        accounts.append(Account())
        threads = 2 if len(accounts) == 1 else 3
        return {"context": accounts[-1], "config": {"max_concurrency": threads}}

    def visit(sent: Any, runtime: Runtime[Account]) -> None:
        if sent["name"] == "b":
            assert first_is_stored.wait(60)
        else:
            runtime.context.visits.append(sent["name"])
            runtime.context.count += 1
        if sent["name"] == "c":  # It has got the thread of "a".
            first_is_stored.set()

    def fan_out(_: State) -> list[Send]:
        return [Send("visit", {"name": name}) for name in "abc"]

    graph: Any = StateGraph(State)
    graph.add_node("visit", visit).add_node(confirm)
    graph.add_conditional_edges(START, fan_out).add_edge("visit", "confirm")
    scene.options = new_options
    threading.setprofile(hold_back_first_thread)
    request.addfinalizer(lambda: threading.setprofile(None))

    scene.run(graph.compile())

    assert len(accounts) > 1
    assert accounts[-1] == Account(["a", "c"], 2)


class Form(BaseModel):
    messages: Annotated[list[Any], add_messages]
    title: str = "an old title that is long enough to be referred to"


@only("awaiting")
def test_a_node_may_edit_a_pydantic_state_and_remove_a_message(scene: Scene) -> None:
    """The message has another ID in each run."""

    def edit(state: Form) -> Form:
        state.title = "a new title that is long enough to be referred to"
        return state

    def tidy(state: Form) -> Any:
        return {"messages": [RemoveMessage(state.messages[0].id), AIMessage("summary")]}

    state = scene.run(sequence(edit, tidy, state=Form))

    assert state["title"].startswith("a new")
    assert [one.text for one in state["messages"]] == ["summary"]


@only("awaiting")
def test_the_journal_has_each_text_once(scene: Scene, client: Client) -> None:
    """Each node returns the whole state, with all earlier messages."""
    topics = [f"{uuid.uuid4().hex} " * 5 for _ in range(20)]

    def talk(state: Any) -> Any:
        answer = Writer().invoke(topics[len(state["log"])])
        return {**state, "messages": [*state["messages"], answer], "log": [*state["log"], 1]}

    graph = StateGraph(dict).add_node(talk).add_edge(START, "talk")  # type: ignore[type-var]
    graph.add_conditional_edges("talk", lambda state: END if len(state["log"]) == 20 else "talk")

    state = scene.run(graph.compile())

    assert [one.text for one in state["messages"][1:]] == [f"{topic} v1" for topic in topics]
    steps = client.tasks.steps(scene.handle.id)
    journal = str(client.tasks.journal(scene.handle.id).to_json())
    assert [journal.count(topic) for topic in topics] == [1] * 20
    sizes = [len(str(step.result)) for step in steps if "model" not in step.key][1:]
    assert sizes[-1] < sizes[3] * 1.1


@only("awaiting")
@pytest.mark.parametrize("place", ["result", "state", "context", "size"])
def test_a_node_whose_writes_cannot_be_stored_runs_again(
    scene: Scene, place: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Its model call and the other nodes do not."""

    def connect(state: State, runtime: Runtime[Any]) -> Any:
        note("connect")
        Writer().invoke("a")
        owner = {"state": state["data"], "context": runtime.context}.get(place, {})
        owner["lock"] = "x" * 2**21 if place == "size" else threading.Lock()
        return {"log": [owner["lock"]]} if place in {"result", "size"} else None

    def later(state: State) -> None:
        note("later")

    scene.options = lambda: {"context": {"user": "ann"}}
    scene.run(sequence(connect, later))

    assert scene.effects == ["connect", "model a", "later", "connect"]
    assert "the node 'connect' runs again in each replay" in caplog.text


@only("awaiting")
def test_a_replay_picks_the_same_item_from_a_list_in_another_order(scene: Scene) -> None:
    """A reducer that uses a set gives another order in each process."""
    urls = [letter * 200 for letter in "abc"]

    def pick(state: Any) -> Any:
        return {"data": [state["urls"][0], state["urls"][:2]]}

    def new_graph() -> Any:
        order = 1 if note("graph") == 1 else -1
        fields: Any = {"urls": Annotated[list[str], lambda _, new: new[::order]], "data": Any}
        graph: Any = StateGraph(TypedDict("Pages", fields))  # type: ignore[operator]
        graph.add_sequence([("find", lambda _: {"urls": urls}), pick])
        return graph.add_edge(START, "find").compile()

    assert scene.run(new_graph)["data"] == [urls[0], urls[:2]]


@only("blocking")
def test_a_graph_keeps_the_input_of_the_first_attempt(
    scene: Scene, client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    """A long value is only reported, and a secret is neither stored nor kept."""

    def new_input() -> Any:
        attempt = note("input")
        return {"mail": f"mail {attempt}", "book": f"{attempt}" * 3000, "api_key": f"key {attempt}"}

    scene.input = new_input

    state = scene.run(sequence(confirm, state=dict))

    assert (state["mail"], state["api_key"]) == ("mail 1", "key 3")
    assert "the graph's input 'book' differs" in caplog.text
    assert "key 1" not in str(client.tasks.steps(scene.handle.id))


@only("blocking")
def test_the_commands_mask_the_secrets_that_a_node_writes(scene: Scene, shell: Shell) -> None:
    """It writes them to the state, in place, and to the store."""

    def log_in(state: State, store: BaseStore) -> Any:
        state["data"]["access_token"] = "hunter2"
        store.put(("logins",), "ann", {"password": "hunter2"})
        return {"log": [{"api_key": "hunter2", "user": "visible"}]}

    scene.run(sequence(log_in, store=InMemoryStore()))

    shown = shell("show", scene.handle.id, "--json").stdout
    assert "visible" in shown
    assert "hunter2" not in shown


@only("awaiting")
def test_a_used_up_budget_does_not_discard_the_last_node(scene: Scene) -> None:
    """Its record costs nothing."""

    def write(state: State) -> Any:
        return {"messages": [Writer().invoke("a")]}

    assert scene.run(sequence(write, confirm), budget=5)["messages"][-1].text == "a v1"


@dataclass
class Score:
    best: float

    def __post_init__(self) -> None:
        self.worst = -self.best


@only("awaiting")
def test_a_replay_has_the_same_values_ids_and_updates(scene: Scene) -> None:
    """A large list is compared as a whole, and a dataclass may have more than its fields."""

    def rate(state: State) -> Any:
        note("rate")
        state["data"][7]["seen"] = True
        state["data"].append({"row": "new"})
        return {"messages": [AIMessage("rated")], "log": [Score(float("inf"))]}

    def index(state: State) -> Any:
        return {"log": [{message.id: message.text for message in state["messages"]}]}

    scene.input = lambda: {"messages": ["hi"], "data": [{"row": row} for row in range(300)]}
    scene.options = lambda: {"stream_mode": ["updates", "values"]}

    chunks = scene.run(sequence(rate, index))

    assert chunks == scene.states[0]
    assert [name for mode, chunk in chunks if mode == "updates" for name in chunk] == [
        "rate",
        "index",
    ]
    state = chunks[-1][1]
    assert (state["log"][0].worst, state["data"][7]["seen"]) == (float("-inf"), True)
    assert [state["log"][1][message.id] for message in state["messages"]] == ["hi", "rated"]
    assert scene.effects == ["rate"]


@only("blocking")
def test_a_stream_mode_gives_what_stream_would_yield(scene: Scene) -> None:
    """That includes keys which the output schema lacks."""

    class Output(TypedDict):
        data: Any

    graph: Any = StateGraph(State, output_schema=Output)
    graph.add_node("a", lambda _: {"log": [1]}).add_edge(START, "a")
    scene.options = lambda: {"stream_mode": "updates"}

    assert scene.run(graph.compile()) == [{"a": {"log": [1]}}]


@only("awaiting")
def test_an_untracked_value_is_not_stored_but_what_was_picked_from_it_is(
    scene: Scene, client: Client
) -> None:
    """The node that runs again writes another value."""

    class Session(TypedDict):
        session: Annotated[Any, UntrackedValue]
        title: str

    def log_in(state: Session) -> Any:
        return {"session": {"cookie": "hunter2", "title": str(note("log in")) * 200}}

    def pick(state: Session) -> Any:
        return {"title": state["session"]["title"]}

    assert scene.run(sequence(log_in, pick, state=Session))["title"] == "1" * 200
    assert "hunter2" not in str(client.tasks.steps(scene.handle.id))


def test_a_node_whose_error_was_handled_does_not_run_again(scene: Scene) -> None:
    """It might succeed in the replay, and the graph would take another path."""

    def charge(state: State) -> Any:
        if note("charge") == 1:
            raise ValueError("declined")
        return {"log": ["charged"]}

    def handle(state: State) -> Any:
        return {"log": ["declined"]}

    graph: Any = StateGraph(State)
    graph.add_node(charge, error_handler=handle).add_edge(START, "charge")

    assert scene.run(graph.compile())["log"] == ["declined"]
    assert scene.effects == ["charge"]


@only("blocking")
def test_an_entrypoint_gets_its_previous_result_from_the_checkpointer(scene: Scene) -> None:
    """Each task is replayed, and must add to it only once."""

    @entrypoint(checkpointer=InMemorySaver())
    def count(_: Any, *, previous: Any = None) -> Any:
        return (previous or 0) + 1

    scene.options = lambda: {"config": {"configurable": {"thread_id": "ann"}}}
    assert scene.run(count) == 1
    scene.states.clear()
    assert scene.run(count) == 2


# -- The store ------------------------------------------------------------------------------------


@tool
def remember(runtime: ToolRuntime[Any, Any]) -> str:
    """Saves a memory."""
    assert runtime.store is not None
    runtime.store.put(("memories",), uuid.uuid4().hex, {"by": "tool"})
    return "saved"


def remembering_graph(store: BaseStore) -> Any:
    def save(state: State, store: BaseStore) -> Any:
        store.put(("memories",), uuid.uuid4().hex, {"by": "node"})
        store.put(("settings",), "drink", {"name": "tea"})
        return {
            "messages": [AIMessage("", tool_calls=[{"name": "remember", "args": {}, "id": "1"}])]
        }

    graph: Any = StateGraph(State)
    graph.add_sequence([save, ("tools", ToolNode([remember])), confirm])
    return graph.add_edge(START, "save").compile(store=store)


def test_another_process_gets_the_writes_to_a_store_in_memory(scene: Scene) -> None:
    """Each run has a new store, as after a crash."""
    stores: list[BaseStore] = []

    def new_graph() -> Any:
        stores.append(InMemoryStore())
        return remembering_graph(stores[-1])

    scene.run(new_graph)

    first, *_, last = ({one.key: one.value for one in it.search(("memories",))} for it in stores)
    assert last == first
    assert len(last) == 2


@only("awaiting")
def test_a_replay_does_not_undo_a_newer_write_to_the_store(scene: Scene, client: Client) -> None:
    """Another task of the process has changed the value while this one waited."""
    store = InMemoryStore()
    scene.start(remembering_graph(store))
    wait_until(client.tasks.approvals)
    store.put(("settings",), "drink", {"name": "coffee"})

    scene.finish()

    assert [one.value for one in store.search(("settings",))] == [{"name": "coffee"}]
    assert len(store.search(("memories",))) == 2


@only("awaiting")
def test_a_write_to_another_store_in_memory_is_reported(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    """A replay could not find that store. A node runs again, but a tool must not."""

    def save(state: Any = None) -> None:
        """Writes."""
        InMemoryStore().put(("memories",), "a", {"count": note("node" if state else "tool")})

    def use_tool(state: State) -> None:
        tool(save).invoke({})

    scene.run(sequence(save, use_tool))

    assert scene.effects == ["node", "tool", "node"]
    assert "the node 'save' runs again" in caplog.text
    assert "the tool 'save' writes to an InMemoryStore" in caplog.text


# -- Unfinished nodes -----------------------------------------------------------------------------


@only("blocking")
def test_nodes_in_a_loop_may_use_steps_waits_spawns_and_output(scene: Scene) -> None:
    """Each round uses the same keys, although a replay skips the earlier rounds."""

    def turn(state: State) -> Any:
        ctx: Any = coordq.current_context()
        number = ctx.step("count", note, "step")
        ctx.emit(f"round {number}")
        draft = Writer().invoke("a").text
        doubled = ctx.wait_for(ctx.spawn(double, {"n": number}))
        ctx.wait_approval("go on")
        return {"log": [(interrupt(draft), doubled)]}

    graph = StateGraph(State).add_node(turn).add_edge(START, "turn")
    graph.add_conditional_edges("turn", lambda state: END if len(state["log"]) == 2 else "turn")

    assert scene.run(graph.compile())["log"] == [("a v1", 2), ("a v2", 4)]
    assert scene.effects == ["step", "model a"] * 2
    assert sorted(scene.chunks()) == ["a v1", "a v2", "round 1", "round 2"]


@only("awaiting", "blocking", "on_own_loop")
def test_an_approval_lets_a_parallel_node_finish(scene: Scene, client: Client) -> None:
    """A suspension would interrupt that node, which would then run again."""
    has_asked = threading.Event()

    def ask(state: State) -> None:
        interrupt("fine?")

    def slow(state: State) -> None:
        note("slow")
        assert has_asked.wait(60)

    scene.start(parallel(ask, slow))
    wait_until(lambda: "pause" in str(client.tasks.steps(scene.handle.id)))
    has_asked.set()
    scene.finish()

    assert scene.effects == ["slow"]


@pytest.mark.filterwarnings("ignore:coroutine .* never awaited")  # LangGraph cancels queued nodes.
def test_many_parallel_nodes_get_their_own_answers(scene: Scene) -> None:
    """There are more of them than LangGraph has threads."""
    graph = StateGraph(State).add_node("ask", lambda name: {"log": [(name, interrupt(name))]})
    graph.add_conditional_edges(START, lambda _: [Send("ask", name) for name in "abcde"])
    scene.options = lambda: {"config": {"max_concurrency": 3}}

    assert scene.run(graph.compile())["log"] == [(name, name) for name in "abcde"]


@only("blocking")
@pytest.mark.parametrize("was_approved", [True, False])
def test_a_changed_prompt_is_sent_again_unless_its_answer_was_used(
    scene: Scene, caplog: pytest.LogCaptureFixture, *, was_approved: bool
) -> None:
    """The prompt may hold just the time, or be about another mail."""

    def reply(state: State) -> Any:
        execution = note("reply")
        draft = Writer().invoke(f"mail {execution}").text
        if was_approved:
            interrupt(draft)
        elif execution == 1:
            raise ConnectionError
        return {"log": [draft]}

    assert scene.run(sequence(reply))["log"] == ["mail 1 v1" if was_approved else "mail 2 v1"]
    assert ("differs from that of an earlier attempt" in caplog.text) == was_approved


@only("blocking")
def test_a_manual_retry_repeats_a_step_that_failed_beside_another_node(
    scene: Scene, client: Client
) -> None:
    """The other node's record must not count as having handled the failure."""

    @tool
    def charge() -> int:
        """Fails at first."""
        if note("charge") == 1:
            raise coordq.Reject("the card is locked")
        return 1

    def pay(state: State) -> None:
        charge.invoke({})

    def slow(state: State) -> None:
        wait_until(lambda: scene.handle and "is locked" in str(client.tasks.steps(scene.handle.id)))

    with pytest.raises(TaskFailed):
        scene.run(parallel(pay, slow))
    client.tasks.retry(scene.handle.id)
    scene.finish()

    assert scene.effects == ["charge", "charge"]


@only("blocking")
def test_a_task_is_retried_after_an_error_beside_another_node(scene: Scene) -> None:
    """The other node stores its record while LangGraph is handling the error."""

    def flaky(state: State) -> None:
        if note("flaky") == 1:
            # LangGraph overlooks an error that comes before it has started all nodes.
            wait_until(
                lambda: scene.handle and "last" in str(scene.client.tasks.steps(scene.handle.id))
            )
            raise ConnectionError

    def slow(state: State) -> None:
        note("slow")
        wait_until(lambda: error_handled_by(handler_threads[0]))

    def start_last(state: State) -> None:
        pass

    def new_graph() -> Any:
        handler_threads.append(threading.current_thread())
        return parallel(flaky, slow, start_last)

    handler_threads: list[threading.Thread] = []
    scene.run(new_graph)

    assert sorted(scene.effects) == ["flaky", "flaky", "slow"]


@pytest.mark.parametrize("is_subgraph", [False, True])
def test_a_retry_policy_asks_again_until_a_person_has_answered(
    scene: Scene, *, is_subgraph: bool
) -> None:
    """The first draft is bad, and the first attempt to send the second one fails."""

    def write(state: State) -> Any:
        draft = Writer().invoke("a").text
        if draft == "a v1":
            raise ConnectionError
        approved = interrupt(draft)
        if not is_subgraph and note("send") == 1:
            raise ConnectionError
        return {"data": [approved, draft]}

    graph: Any = StateGraph(State)
    policy = RetryPolicy(initial_interval=0, jitter=False)
    graph.add_node("write", sequence(write) if is_subgraph else write, retry_policy=policy)

    assert scene.run(graph.add_edge(START, "write").compile())["data"] == ["a v2", "a v2"]
    assert scene.effects.count("model a") == 2


def test_the_output_of_a_later_try_stays_after_a_replay(scene: Scene) -> None:
    """The try has no record of its own, so the node's record could withdraw its output."""

    def write(state: State) -> Any:
        if note("try") == 1:
            raise ConnectionError
        get_stream_writer()("before")
        interrupt("ok?")
        get_stream_writer()("after")

    graph: Any = StateGraph(State)
    graph.add_node("write", write, retry_policy=RetryPolicy(initial_interval=0, jitter=False))
    scene.run(graph.add_edge(START, "write").compile())

    assert shown_text(scene.handle) == "beforeafter"


# -- Ordinary code --------------------------------------------------------------------------------


@only("awaiting", "on_own_loop")
@pytest.mark.parametrize("form", ["abatch", "gather", "threads", "subgraphs", "streams"])
def test_parallel_calls_in_a_node_keep_their_own_answers(scene: Scene, form: str) -> None:
    """After the approval they start in the opposite order, and one prompt occurs twice."""
    chain = ChatPromptTemplate.from_template("{topic}") | Writer() | StrOutputParser()

    def write(state: State) -> Any:
        return {"data": chain.invoke({"topic": state["data"]})}

    async def last_update(topic: str) -> str:
        (update,) = [one async for one in sequence(write).astream({"data": topic})]
        return str(update["write"]["data"])

    async def ask(topics: list[str]) -> list[str]:
        inputs = [{"topic": topic} for topic in topics]
        if form == "abatch":
            return await chain.abatch(inputs)
        if form == "gather":
            return await asyncio.gather(*map(chain.ainvoke, inputs))
        if form == "threads":
            with ThreadPoolExecutor() as pool:
                return await asyncio.to_thread(lambda: list(pool.map(chain.invoke, inputs)))
        if form == "streams":
            return await asyncio.gather(*map(last_update, topics))
        states = await sequence(write).abatch([{"data": topic} for topic in topics])
        return [state["data"] for state in states]

    async def research(state: State) -> Any:
        topics = ["a", "b", "c", "a"][:: 1 if note("research") == 1 else -1]
        answers = sorted(zip(topics, await ask(topics), strict=True))
        interrupt("fine?")
        return {"log": answers}

    answers = scene.run(sequence(research))["log"]

    assert answers == [("a", "a v1"), ("a", "a v2"), ("b", "b v1"), ("c", "c v1")]
    assert len(scene.effects) == 2 + 4


def test_a_plain_chain_runs_once(scene: Scene) -> None:
    """Its retriever would find other pages in a replay."""
    retriever: Any = RunnableLambda(lambda _: {"page": f"page {note('retrieve')}"})
    chain = retriever | ChatPromptTemplate.from_template("{page}") | Writer() | StrOutputParser()

    assert scene.run(chain) == "page 1 v1"
    assert scene.chunks() == ["page 1 v1"]


@only("awaiting")
def test_a_configurable_model_may_stream_in_a_node(
    scene: Scene, client: Client, provider: LocalProvider
) -> None:
    """The node chooses the model, and reads its chunks itself."""

    async def write(state: State) -> Any:
        model = init_chat_model(
            configurable_fields=["model"], base_url=provider.url, api_key="none"
        )
        chunks = [chunk.text async for chunk in model.astream("one two")]
        return {"log": [interrupt("".join(chunks))]}

    scene.options = lambda: {"config": {"configurable": {"model": "openai:chosen"}}}

    assert scene.run(sequence(write), budget=1000)["log"] == ["one two"]
    (call,) = provider.calls
    assert call.request["model"] == "chosen"
    assert client.tasks.budgets(scene.handle.id)[0].spent == call.tokens


@only("awaiting")
def test_a_sync_call_in_an_async_node_works_unless_it_would_escape_a_budget(
    scene: Scene, caplog: pytest.LogCaptureFixture
) -> None:
    """It cannot wait for its step, since it blocks the worker's event loop."""

    async def write(state: State) -> Any:
        return {"log": [Writer().invoke("a").text]}

    assert scene.run(sequence(write))["log"] == ["a v1"]
    assert "blocks the worker" in caplog.text
    with pytest.raises(TaskFailed, match="Await ainvoke"):
        scene.run(sequence(write), budget=1000)


@only("awaiting", "on_own_loop")
def test_the_events_of_the_stream_writer_reach_readers_once(scene: Scene) -> None:
    """They come from a thread, the event loop, a subgraph and a tool."""
    numbers = itertools.count(1)

    def report(state: Any = None) -> None:
        """Sends an event."""
        get_stream_writer()({"number": next(numbers), "source": Path("a"), "lock": object})

    async def report_async(state: State) -> None:
        report()
        await sequence(report).ainvoke(state)
        await tool(report).ainvoke({})

    def last(state: State) -> None:
        report()

    scene.run(sequence(report, report_async, confirm, last))

    assert [event["number"] for event in scene.chunks()] == [1, 2, 3, 4, 5]


@only("blocking")
def test_a_node_may_use_a_tools_result_that_cannot_be_stored(scene: Scene) -> None:
    """Only what the node returns has to be stored."""

    @tool
    def connect() -> Any:
        """Returns a client."""
        note("connect")
        return threading.Lock()

    def check(state: State) -> Any:
        return {"log": [connect.invoke({}).locked()]}

    assert scene.run(sequence(check))["log"] == [False]
    assert scene.effects == ["connect"]


@pytest.mark.long
@pytest.mark.parametrize("tool_is_made_in", ["handler", "node", "subgraph"])
def test_a_skipped_node_restores_the_closure_of_its_tool(
    scene: Scene, tool_is_made_in: str
) -> None:
    collections: list[list[str]] = []

    def build() -> Any:
        sources: list[str] = []

        def new_tool() -> Any:
            calls = 0

            @tool
            def search(topic: str) -> str:
                """Collects a source."""
                nonlocal calls
                note("search")
                calls += 1
                sources.append(topic)
                return "found"

            return search

        search = None if tool_is_made_in == "node" else new_tool()

        def research(state: State) -> Any:
            note("node")
            return {"log": (search or new_tool()).batch([{"topic": "a"}, {"topic": "b"}])}

        def delegate(state: State) -> Any:
            return sequence(research).invoke(state)

        def report(_: State) -> Any:
            collections.append(sorted(sources))
            return {"data": {"seen": [object()]}}  # It cannot be stored, so the node runs again.

        return sequence(delegate if tool_is_made_in == "subgraph" else research, report)

    scene.run(build)

    assert collections == [["a", "b"], ["a", "b"]]
    assert scene.effects == ["node", "search", "search"]


async def test_a_restarted_node_keeps_its_draft_with_a_fake_context(client: Client) -> None:
    """A unit test answers the interrupt at once, without a replay."""

    def write(state: State) -> Any:
        draft = Writer().invoke("a").text
        return {"log": [draft, interrupt(draft)]}

    scenes[:] = [Scene(client, "")]

    @coordq.Agent("unit").task
    async def run(ctx: coordq.Context) -> Any:
        return (await arun_agent(sequence(write), {"log": []}))["log"]

    assert await run(FakeContext(approval="yes")) == ["a v1", "yes"]
