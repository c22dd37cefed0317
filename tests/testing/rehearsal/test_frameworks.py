"""A rehearsal finds the same faults in each framework's agent, and pays for no call twice."""

from __future__ import annotations

import pytest

from benchmarks.provider import LocalProvider, script
from tests.testing.rehearsal.applications import rehearse_source

pytestmark = pytest.mark.long

TOOLS = '''
session = {}

def open_project(name: str) -> str:
    """Opens a project."""
    session["project"] = name
    return "opened"

def save(text: str) -> str:
    """Saves a text."""
    path = Path(session["project"])  # fault: the step 'open_project' changed
    path.write_text(text)  # fault: writes site in the step 'save'
    return "saved"

def notify(text: str) -> str:
    """Tells the team."""
    post("team")
    return "sent"

TOOLS = [open_project, save, notify]
'''
AGENTS = {
    "pydantic_ai": """
import pydantic_ai
from coordq.integrations.pydantic_ai import CoordqDurability
clerk = pydantic_ai.Agent("openai:gpt-5", name="a", tools=TOOLS, capabilities=[CoordqDurability()])

@agent.task
async def main(prompt: str):
    return (await clerk.run(prompt)).output
""",
    "agents": """
from agents import function_tool
from coordq.integrations.openai_agents import DurableAgent, DurableRunner
clerk = DurableAgent(name="clerk", tools=[function_tool(tool) for tool in TOOLS])

@agent.task
async def main(prompt: str):
    return (await DurableRunner().run(clerk, prompt)).final_output
""",
    "langchain_openai": """
from langchain.agents import create_agent
from coordq.integrations.langchain import arun_agent
clerk = create_agent("openai:gpt-5-mini", TOOLS)

@agent.task
async def main(prompt: str):
    return (await arun_agent(clerk, {"messages": [("user", prompt)]}))["messages"][-1].text
""",
    "openai": """
import openai
from coordq.integrations.any_agent import durable_models, durable_tool
tools = {tool.__name__: durable_tool(tool) for tool in TOOLS}

@agent.task
def main(prompt: str):
    messages = [{"role": "user", "content": prompt}]
    with durable_models():
        while True:
            answer = openai.chat.completions.create(model="m", messages=messages).choices[0].message
            if not answer.tool_calls:
                return answer.content
            messages.append(answer.model_dump(exclude_none=True))
            for call in answer.tool_calls:
                result = tools[call.function.name](**json.loads(call.function.arguments))
                messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
""",
}


@pytest.mark.parametrize("framework", AGENTS)
def test_the_tools_of_an_agent(
    framework: str, provider: LocalProvider, received: list[str]
) -> None:
    """The requests to the model, and the effect inside a tool, are not reported."""
    pytest.importorskip(framework)
    calls = ("open_project", {"name": "site"}), ("save", {"text": "a"}), ("notify", {"text": "b"})
    prompt = script(*([call] for call in calls))

    report = rehearse_source(TOOLS + AGENTS[framework], args={"prompt": prompt})

    assert report.result == "Done: opened, saved, sent"
    assert "The replay in a new process was not checked" not in str(report)
    assert (len(provider.calls), received) == (4, ["POST /team"])


def test_a_tool_without_the_decorator(provider: LocalProvider, received: list[str]) -> None:
    """The agent's next request makes the effect a fault."""
    pytest.importorskip("openai")
    tools = 'def notify():\n    post("team")  # fault: posts\n    return "sent"\nTOOLS = [notify]'
    source = tools + AGENTS["openai"].replace("durable_tool(tool)", "tool")

    rehearse_source(source, args={"prompt": script([("notify", {})])})

    assert (len(provider.calls), received) == (2, ["POST /team"])


def test_a_model_call_outside_steps_is_paid_once(provider: LocalProvider) -> None:
    """Without `durable_models`, a request to a model is an effect like any other."""
    pytest.importorskip("openai")

    rehearse_source("""
        import openai

        @agent.task
        def main(ctx: coordq.SyncContext):
            messages = [{"role": "user", "content": "Hello"}]
            openai.chat.completions.create(model="m", messages=messages)  # fault: posts
            ctx.sleep(60)
    """)

    assert len(provider.calls) == 1


def test_the_nodes_of_a_graph(provider: LocalProvider, received: list[str]) -> None:
    """A finished node is skipped with its effects, and its changes to the state are restored."""
    pytest.importorskip("langchain_openai")

    report = rehearse_source("""
        from typing import TypedDict
        from langchain_core.tools import tool
        from langchain_openai import ChatOpenAI
        from langgraph.graph import START, StateGraph
        from coordq.integrations.langchain import run_agent

        class State(TypedDict):
            notes: list

        @tool
        def measure(text: str):
            "Returns a dict that it has changed."
            sizes = {}
            sizes["text"] = len(text)
            return sizes

        def collect(state):
            sizes = measure.invoke({"text": "a"})
            assert sizes == {"text": 1}
            state["notes"].append(ChatOpenAI().invoke("first").text)
            post("after")
            return state

        def write(state):
            post("before")  # fault: posts
            text = ChatOpenAI().invoke(state["notes"][0]).text
            Path("article.md").write_text(text)  # fault: writes article.md in the node 'write'
            return {"notes": [*state["notes"], text]}

        graph = StateGraph(State).add_sequence([collect, write]).add_edge(START, "collect")

        @agent.task
        def main():
            return run_agent(graph.compile(), {"notes": []})["notes"]
    """)

    assert report.result == ["first", "first"]
    assert (len(provider.calls), received) == (2, ["POST /after", "POST /before"])


def test_deps_that_the_adapter_restores(provider: LocalProvider) -> None:
    """Only the attribute that cannot be stored is lost. The worker's warning is a note."""
    pytest.importorskip("pydantic_ai")

    report = rehearse_source(
        """
        import pydantic_ai
        from dataclasses import dataclass, field
        from coordq.integrations.pydantic_ai import CoordqDurability

        @dataclass
        class Result:
            rows: list

        class Database:
            last_rows = None

        @dataclass
        class Deps:
            database: Database = field(default_factory=Database)
            queries: list = field(default_factory=list)

        clerk = pydantic_ai.Agent("openai:gpt-5", name="clerk", capabilities=[CoordqDurability()])

        @clerk.tool
        def query(run: pydantic_ai.RunContext[Deps]) -> str:
            run.deps.queries.append("select")
            run.deps.database.last_rows = Result([iter([])])
            return "ok"

        @clerk.tool
        def export(run: pydantic_ai.RunContext[Deps]) -> str:
            count = len(run.deps.queries)
            return str((count, len(run.deps.database.last_rows.rows)))  # fault: last_rows

        @agent.task
        async def main(prompt: str):
            return (await clerk.run(prompt, deps=Deps())).output
        """,
        args={"prompt": script([("query", {})], [("export", {})])},
    )

    assert len(provider.calls) == 3
    assert any("database.last_rows" in note.message for note in report.notes), report
