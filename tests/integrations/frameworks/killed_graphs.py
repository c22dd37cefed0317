"""Runs graphs on LangGraph's own checkpointer and on coordq, with approvals and kills in each node.

Usage: `python killed_graphs.py FOLDER [GRAPH...]`. It prints results and effects as JSON. Each
attempt is a forked process, since a new interpreter takes seconds to import LangGraph.
"""

from __future__ import annotations

import json
import operator
import os
import signal
import sys
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Any, TypedDict

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, StateGraph, add_messages
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, Send, interrupt

import coordq
from coordq.integrations.langchain import run_agent
from coordq.testing import run_burst
from coordq.work.tasks.calls.heartbeat import reclaim_expired

agent = coordq.Agent("graphs")
CONFIG: Any = {"max_concurrency": 1, "configurable": {"thread_id": "t"}}
"""Parallel nodes take turns, or a kill would hit the others at a random point."""


def note(effect: str) -> None:
    with Path("effects").open("a") as file:
        file.write(effect + "\n")


def die_once(point: str) -> None:
    if not Path(point).exists():
        Path(point).touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Echo(BaseChatModel):
    @property
    def _llm_type(self) -> str:
        return "echo"

    def _generate(self, messages: Any, *_: Any, **__: Any) -> ChatResult:
        note(f"model for {messages[-1].text}")
        return ChatResult(generations=[ChatGeneration(message=AIMessage(f"<{messages[-1].text}>"))])


def work(name: str) -> str:
    """Has an effect before and after its interrupt, and is killed after each of them."""
    note(f"start {name}")
    draft = Echo().invoke(name).text
    die_once(f"{name} asks")
    answer = interrupt(draft)
    note(f"finish {name}")
    die_once(f"{name} ends")
    return f"{draft} got {answer}"


class State(TypedDict):
    log: Annotated[list[str], operator.add]
    messages: Annotated[list[Any], add_messages]


def node(name: str) -> tuple[str, Any]:
    return name, lambda _: {"log": [work(name)]}


def sequence(*nodes: tuple[str, Any]) -> Any:
    return StateGraph(State).add_sequence(nodes).add_edge(START, nodes[0][0])


def loop() -> Any:
    def route(state: State) -> str:
        note(f"route {len(state['log'])}")
        return "round" if len(state["log"]) < 2 else END

    graph = sequence(("round", lambda state: {"log": [work(f"round {len(state['log'])}")]}))
    return graph.add_conditional_edges("round", route)


def fan_out() -> Any:
    graph = StateGraph(State).add_node("each", lambda name: {"log": [work(name)]})
    graph.add_conditional_edges(START, lambda _: [Send("each", name) for name in "ab"])
    return graph.add_node(*node("sum")).add_edge("each", "sum")


def subgraphs() -> Any:
    inner = sequence(node("inner")).compile()

    def call(_: Any) -> Any:
        note("call")
        return {"log": inner.invoke({"log": []})["log"]}

    return sequence(("as node", sequence(node("nested")).compile()), ("call", call), node("last"))


def tools() -> Any:
    @tool
    def act(name: str) -> str:
        """Asks, unless its name is quiet."""
        if name == "quiet":
            note(name)
            return name
        return work(name)

    calls: Any = [{"name": "act", "args": {"name": one}, "id": one} for one in ("quiet", "loud")]
    plan = "plan", lambda _: {"messages": [AIMessage("", tool_calls=calls)]}
    report = "report", lambda state: {"log": [one.text for one in state["messages"]]}
    return sequence(plan, ("tools", ToolNode([act])), report)


def functions(saver: Any) -> Any:
    @task
    def part(name: str) -> str:
        return work(name)

    @entrypoint(checkpointer=saver)
    def whole(_: Any) -> Any:
        return {"log": [part("a").result(), part("b").result(), work("whole")]}

    return whole


GRAPHS: dict[str, Callable[[Any], Any]] = {
    "sequence": lambda saver: sequence(node("a"), node("b")).compile(saver),
    "loop": lambda saver: loop().compile(saver),
    "fan-out": lambda saver: fan_out().compile(saver),
    "subgraphs": lambda saver: subgraphs().compile(saver),
    "tools": lambda saver: tools().compile(saver),
    "functions": functions,
}


def config_of(name: str) -> Any:
    # A function blocks its thread while its tasks run.
    return CONFIG | {"max_concurrency": None} if name == "functions" else CONFIG


def continue_on_langgraph(name: str) -> Any:
    """Returns the result, or None if the graph has not ended yet."""
    with SqliteSaver.from_conn_string("checkpoints.db") as saver:
        graph = GRAPHS[name](saver)
        waiting = Path("waiting")
        given: Any = None if graph.get_state(CONFIG).created_at else {"log": []}
        if waiting.exists():
            given = Command(resume={waiting.read_text(): "yes"})
            waiting.unlink()
        state = graph.invoke(given, config_of(name), durability="sync")
    if "__interrupt__" not in state:
        return state["log"]
    waiting.write_text(state["__interrupt__"][0].id)
    return None


@agent.task
def run_graph(name: str) -> Any:
    return run_agent(GRAPHS[name](None), {"log": []}, config_of(name))["log"]


def continue_on_coordq(name: str) -> Any:
    """Returns the result, or None if the task has not ended yet."""
    with coordq.connect() as client:
        if not Path("task").exists():
            Path("task").write_text(run_graph.enqueue(client, name=name).id)
        task_id = Path("task").read_text()
        # Expire the lease of the killed worker, instead of waiting for that.
        leases = f"cq:{{{client.namespace}.0}}:lease"
        for claim in client.engine.execute(0, "ZRANGE", leases, 0, -1):
            client.engine.execute(0, "ZADD", leases, 1, claim)
        client.engine.run(reclaim_expired(0))
        if client.tasks.get(task_id).state == "failed":  # It has crashed too often.
            client.tasks.retry(task_id)
        for request in client.tasks.approvals(task_id)[:1]:
            client.tasks.approve(task_id, request=request.id, value="yes")
        run_burst(client, agent)
        return client.tasks.result(task_id) if client.tasks.get(task_id).state.ended else None


def run_to_the_end(attempt: Callable[[], Any], folder: Path) -> Any:
    folder.mkdir()
    os.chdir(folder)
    kills = 0
    for _ in range(50):
        if (pid := os.fork()) == 0:
            try:
                Path("result").write_text(json.dumps(attempt()))
            except Exception:  # noqa: BLE001 - it must not reach the parent's code
                Path("result").write_text(json.dumps(traceback.format_exc()))
            os._exit(0)
        if os.WIFSIGNALED(os.waitpid(pid, 0)[1]):
            kills += 1
        elif result := json.loads(Path("result").read_text()):
            effects = Counter(Path("effects").read_text().splitlines())
            return {"result": result, "effects": effects, "kills": kills}
    raise AssertionError(f"{folder.name} has not ended")


if __name__ == "__main__":
    engines = {"langgraph": continue_on_langgraph, "coordq": continue_on_coordq}
    report = {
        name: {
            engine: run_to_the_end(partial(attempt, name), Path(sys.argv[1], f"{name} {engine}"))
            for engine, attempt in engines.items()
        }
        for name in sys.argv[2:] or GRAPHS
    }
    print(json.dumps(report))  # noqa: T201 - the test reads it
