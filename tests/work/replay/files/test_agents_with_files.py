"""The tools and nodes of agent frameworks keep their files, and model calls do not scan."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypedDict

import pytest

from benchmarks.provider import LocalProvider, ToolCall, script
from coordq import Context, SyncContext
from coordq.integrations.any_agent import durable_models, durable_tool
from tests.fixtures.processes import NewWorker
from tests.work.replay.files.support import Tasks, append, error_of

pytestmark = pytest.mark.integration

EXAMPLES = Path(__file__).parents[4] / "docs" / "examples" / "agents"
written: list[str] = []


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Any:
    pytest.importorskip("openai")
    written.clear()
    with LocalProvider() as server:
        monkeypatch.setenv("OPENAI_BASE_URL", server.url)
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        yield server


def write(path: str, word: str) -> str:
    """Appends a word to a file."""
    written.append(word)
    append(Path(path), word)
    return "written"


@contextmanager
def own_event_loop() -> Iterator[None]:
    """`run_sync` would keep a loop for its thread, which would end with a ResourceWarning."""
    with asyncio.Runner():
        yield


def run_pydantic_ai(prompt: str) -> None:
    ai = pytest.importorskip("pydantic_ai")
    from coordq.integrations.pydantic_ai import CoordqDurability

    options = {"name": "coder", "tools": [write], "capabilities": [CoordqDurability()]}
    ai.Agent("openai-chat:scripted", **options).run_sync(prompt)


def run_openai_agents(prompt: str) -> None:
    agents = pytest.importorskip("agents")
    from coordq.integrations.openai_agents import DurableAgent, DurableRunner

    coder = DurableAgent(name="coder", tools=[agents.function_tool(write)])
    DurableRunner().run_sync(coder, prompt, run_config=agents.RunConfig(tracing_disabled=True))


def run_langchain(prompt: str) -> None:
    agents = pytest.importorskip("langchain.agents")
    pytest.importorskip("langchain_openai")
    from coordq.integrations.langchain import run_agent

    coder = agents.create_agent("openai:scripted", [write], name="coder")
    run_agent(coder, {"messages": [("user", prompt)]})


@pytest.mark.parametrize("run", [run_pydantic_ai, run_openai_agents, run_langchain])
def test_the_tools_of_each_adapter_keep_their_files(
    tasks: Tasks, provider: LocalProvider, run: Callable[[str], None]
) -> None:
    def handler(ctx: SyncContext) -> dict[str, str]:
        with own_event_loop(), ctx.workspace() as folder:
            a, b, c = ({"path": str(folder / word), "word": word} for word in "abc")
            run(
                script(
                    [("write", a), ("write", b)], [("write", a | {"word": "more"}), ("write", c)]
                )
            )
            ctx.wait_approval("continue")
            return {path.name: path.read_text() for path in folder.iterdir()}

    assert tasks.finish(handler) == {"a": "a more ", "b": "b ", "c": "c "}
    assert sorted(written) == ["a", "b", "c", "more"]
    assert len(provider.calls) == 3


@pytest.mark.usefixtures("provider")
def test_a_model_call_scans_only_for_the_starting_point(
    tasks: Tasks, monkeypatch: pytest.MonkeyPatch
) -> None:
    import openai

    scans = []
    scandir = os.scandir

    def spy(folder: Any) -> Any:
        scans.append(isinstance(folder, int))
        return scandir(folder)

    def handler(ctx: SyncContext) -> list[int]:
        counts = []
        with ctx.workspace(), durable_models(), openai.OpenAI() as model:
            for content in "abc":
                model.chat.completions.create(
                    model="m", messages=[{"role": "user", "content": content}]
                )
                counts.append(sum(scans))
            durable_tool(lambda: None)()
            return [*counts, sum(scans)]

    monkeypatch.setattr(os, "scandir", spy)

    assert tasks.finish(handler) == [1, 1, 1, 3]


class State(TypedDict, total=False):
    folder: str


def graph_that_writes() -> Any:
    graphs = pytest.importorskip("langgraph.graph")
    from langchain_core.tools import tool
    from langgraph.types import interrupt

    def plan(state: State) -> None:
        path = f"{state['folder']}/plan"
        write(path, "before")
        tool(write).invoke({"path": path, "word": "tool"})
        write(path, "after")

    def review(state: State) -> None:
        append(Path(state["folder"], "review"), "asked")
        interrupt("Publish?")

    builder = graphs.StateGraph(State).add_node(plan).add_node(review)
    builder.add_edge(graphs.START, "plan")
    for name in ("left", "right"):
        builder.add_node(
            name, lambda state, name=name: write(f"{state['folder']}/{name}", name) and {}
        )
        builder.add_edge("plan", name)
    return builder.add_edge(["left", "right"], "review").compile()


@pytest.mark.parametrize("is_async", [False, True])
def test_the_nodes_of_a_graph_keep_their_files(tasks: Tasks, *, is_async: bool) -> None:
    graph = graph_that_writes()
    from coordq.integrations.langchain import arun_agent, run_agent

    def blocking(ctx: SyncContext) -> None:
        with ctx.workspace() as folder:
            run_agent(graph, {"folder": str(folder)})

    async def awaiting(ctx: Context) -> None:
        async with ctx.workspace() as folder:
            await arun_agent(graph, {"folder": str(folder)})

    written.clear()
    task = tasks.approve(tasks.start(awaiting if is_async else blocking))

    expected = {
        "plan": "before tool after ",
        "left": "left ",
        "right": "right ",
        "review": "asked ",
    }
    assert tasks.stored_files(task) == expected
    assert len(written) == 5
    assert "warning" not in str(tasks.client.tasks.logs(task.id))


def test_a_subgraph_that_continues_after_an_approval_causes_no_warning(tasks: Tasks) -> None:
    subgraph = graph_that_writes()
    from langgraph.graph import START, StateGraph

    from coordq.integrations.langchain import run_agent

    graph = StateGraph(State).add_node("inner", subgraph).add_edge(START, "inner").compile()

    def handler(ctx: SyncContext) -> None:
        with ctx.workspace() as folder:
            run_agent(graph, {"folder": str(folder)})

    task = tasks.approve(tasks.start(handler))

    assert tasks.stored_files(task)["plan"] == "before tool after "
    assert "warning" not in str(tasks.client.tasks.logs(task.id))


def test_a_graph_without_a_workspace_is_held_on_a_new_disk(tasks: Tasks) -> None:
    graph = graph_that_writes()
    from coordq.integrations.langchain import run_agent

    def handler() -> None:
        run_agent(graph, {"folder": "."})

    task = tasks.start(handler)
    Path("left").unlink()

    assert "have written 'left', which" in error_of(tasks.approve(task))


def test_a_chain_that_is_the_first_step_keeps_its_files(tasks: Tasks) -> None:
    """Its input is not a dict, so no step comes before its code to record the starting point."""
    runnables = pytest.importorskip("langchain_core.runnables")
    from coordq.integrations.langchain import run_agent

    def handler(ctx: SyncContext) -> str:
        with ctx.workspace() as folder:
            run_agent(runnables.RunnableLambda(lambda path: write(path, "chain")), f"{folder}/file")
            ctx.wait_approval("continue")
            return (folder / "file").read_text()

    assert tasks.finish(handler) == "chain "


def test_a_replay_gives_a_retried_node_the_files_of_its_failed_try(tasks: Tasks) -> None:
    graphs = pytest.importorskip("langgraph.graph")
    from langgraph.types import RetryPolicy, interrupt

    from coordq.integrations.langchain import run_agent

    seen = []

    def flaky(state: State) -> None:
        path = Path(state["folder"], "tries")
        append(path, "try")
        seen.append(path.read_text())
        if len(seen) == 1:
            raise ConnectionError
        interrupt("Continue?")

    policy = RetryPolicy(initial_interval=0, jitter=False)
    builder = graphs.StateGraph(State).add_node(flaky, retry_policy=policy)
    graph = builder.add_edge(graphs.START, "flaky").compile()

    def handler(ctx: SyncContext) -> None:
        with ctx.workspace() as folder:
            run_agent(graph, {"folder": str(folder)})

    tasks.finish(handler)

    assert seen == ["try ", "try try ", "try try "]


@pytest.mark.long
@pytest.mark.parametrize("name", ["with_argument", "with_working_directory"])
def test_the_agents_of_the_guide(
    tasks: Tasks, provider: LocalProvider, new_worker: NewWorker, name: str
) -> None:
    pytest.importorskip("smolagents")
    turns: list[ToolCall] = [
        ("shell", {"command": "echo hello > notes"}),
        ("final_answer", {"answer": "done"}),
    ]
    provider.model = lambda _: ("", [turns.pop(0)])
    new_worker(targets=(str(EXAMPLES / "file_agents.py"),))

    handle = tasks.client.tasks.enqueue(name, {"request": "Take notes."})

    assert handle.result(120) == "done"
    assert tasks.stored_files(handle.describe()) == {"notes": "hello\n"}
