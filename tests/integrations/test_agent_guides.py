"""The examples of the guides to agent frameworks run as they are written."""

from __future__ import annotations

import runpy
import shutil
from pathlib import Path

import pytest

from benchmarks.provider import LocalProvider, script
from coordq import Backoff, Client
from coordq.errors import TaskFailed
from tests.fixtures.processes import NewThreadWorker, NewWorker
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

EXAMPLES = DOCS / "examples/agents"
KILLED_IN_THE_SECOND_CALL = """
async def ask_model(prompt):
    import os, pathlib
    with open("calls", "a") as calls:
        print(prompt.split()[0], file=calls)
    if len(pathlib.Path("calls").read_text().split()) == 2:
        os.kill(os.getpid(), 9)
    return prompt
"""
ASKS_THE_SAME_AGAIN = """
def confirm(state):
    return {"text": state["text"] + " and " + interrupt("sure?")["by"] + interrupt("sure?")["by"]}

builder.add_node(confirm).add_edge("publish", "confirm")
"""
FAILS_AFTER_EACH_ANSWER = """
failed = set()

def confirm(state):
    names = []
    for number, question in enumerate(["print?", "pay?", "pay?"]):
        names.append(interrupt(question)["by"])
        if number not in failed:
            failed.add(number)
            raise ConnectionError
    return {"text": " ".join(names)}

subgraph = StateGraph(Article).add_node(confirm).add_edge(START, "confirm").compile()
builder.add_node("last", NODE).add_edge("publish", "last")
"""
FAILS_IN_THE_DRAFT = """
ask_working_model = ask_model

async def ask_model(prompt):
    answer = await ask_working_model(prompt)
    if prompt.startswith("draft") and coordq.current_context().attempt == 1:
        raise ConnectionError
    return answer
"""
AS_SUBGRAPH = """
builder = StateGraph(Article).add_node("all", builder.compile()).add_edge(START, "all")
"""


def approve(client: Client, task_id: str, by: str = "") -> object:
    (request,) = wait_until(lambda: client.tasks.approvals(task_id), what="a request")
    client.tasks.approve(task_id, request=request.id, by=by)
    return request.proposal


def test_the_guide_to_the_openai_agents_sdk(
    client: Client, new_worker: NewWorker, provider: LocalProvider, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It needs a process, since the SDK's default client is global and is never closed."""
    pytest.importorskip("agents")
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    monkeypatch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
    new_worker(targets=(str(EXAMPLES / "helpdesk.py"),), lease_s=60)

    message = script([("transfer_to_billing", {})], [("refund", {"order": 7})])
    handle = client.tasks.enqueue("help_customer", {"message": message})

    assert approve(client, handle.id) == {"tool": "refund", "args": {"order": 7}}
    assert handle.result(60).endswith("refunded")
    assert client.tasks.enqueue("help_customer", {"message": "hello"}).result(60) == "hello"
    assert len(provider.calls) == 4


def test_the_guide_to_pydantic_ai(
    *,
    url: str,
    client: Client,
    new_thread_worker: NewThreadWorker,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A tool is approved, also when its agent works for another one."""
    pytest.importorskip("pydantic_ai")
    monkeypatch.setenv("COORDQ_URL", url)
    files = "support.py", "manager.py", "cart.py"
    new_thread_worker(targets=[str(EXAMPLES / name) for name in files])

    runpy.run_path(str(EXAMPLES / "customer.py"))
    managed = client.tasks.enqueue("manage", {"goal": "help"})
    approve(client, wait_until(client.tasks.approvals, what="the child asks")[0].task_id)
    shopping = client.tasks.enqueue("shop", {"message": "A cup, please."})
    approve(client, shopping.id)

    assert shopping.result(60) == ["cup"]
    assert "refunded" in managed.result(60)
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "{'tool': 'refund', 'args': {'order': 0}}",
        '{"refund":"refunded"}',
    ]


@pytest.mark.long
def test_a_graph_continues_after_a_kill_and_after_each_approval(
    client: Client, tmp_path: Path, new_worker: NewWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the interrupted node runs again, and no answer is used for a second question."""
    pytest.importorskip("langgraph")
    monkeypatch.chdir(tmp_path)
    for name in ("article_graph.py", "articles.py"):
        shutil.copy(EXAMPLES / name, tmp_path)
    with (tmp_path / "article_graph.py").open("a") as graph:
        graph.write(KILLED_IN_THE_SECOND_CALL + ASKS_THE_SAME_AGAIN)
    new_worker(targets=(str(tmp_path / "articles.py"),), lease_s=60)

    handle = client.tasks.enqueue("write_article", {"topic": "bees"})
    asked = [approve(client, handle.id, by) for by in ("ann", "b", "c")]

    assert asked == [{"publish": "draft from outline of bees"}, "sure?", "sure?"]
    assert handle.result(60) == "draft from outline of bees, approved by ann and bc"
    assert (tmp_path / "calls").read_text().split() == ["outline", "draft", "draft"]


@pytest.mark.parametrize("node", ["confirm", pytest.param("subgraph", marks=pytest.mark.long)])
def test_a_node_that_fails_between_its_questions_asks_each_of_them(
    *,
    client: Client,
    tmp_path: Path,
    new_worker: NewWorker,
    monkeypatch: pytest.MonkeyPatch,
    node: str,
) -> None:
    """The retry must not send the first answer again, or it would approve the payment too."""
    pytest.importorskip("langgraph")
    monkeypatch.chdir(tmp_path)
    for name in ("article_graph.py", "articles.py"):
        shutil.copy(EXAMPLES / name, tmp_path)
    with (tmp_path / "article_graph.py").open("a") as graph:
        graph.write(FAILS_AFTER_EACH_ANSWER.replace("NODE", node))
    new_worker(targets=(str(tmp_path / "articles.py"),), lease_s=60)

    handle = client.tasks.enqueue("write_article", {"topic": "bees"}, backoff=Backoff.fixed(0))
    asked = [approve(client, handle.id, by) for by in "aabc"]

    assert (asked[1:], handle.result(60)) == (["print?", "pay?", "pay?"], "a b c")


@pytest.mark.parametrize(
    "shape", ["", pytest.param(AS_SUBGRAPH, marks=pytest.mark.long)], ids=["nodes", "subgraph"]
)
def test_a_graph_keeps_the_text_of_finished_nodes_and_keeps_to_its_budget(
    *,
    client: Client,
    tmp_path: Path,
    new_worker: NewWorker,
    monkeypatch: pytest.MonkeyPatch,
    shape: str,
) -> None:
    """LangGraph does not run a finished node again, so nothing would replace its dropped text."""
    pytest.importorskip("langgraph")
    monkeypatch.chdir(tmp_path)
    for name in ("article_graph.py", "articles.py"):
        shutil.copy(EXAMPLES / name, tmp_path)
    with (tmp_path / "article_graph.py").open("a") as graph:
        graph.write(FAILS_IN_THE_DRAFT + shape)
    new_worker(targets=(str(tmp_path / "articles.py"),), lease_s=60)
    handle = client.tasks.enqueue(
        "write_article", {"topic": "bees"}, backoff=Backoff.fixed(0), budget=400
    )

    with pytest.raises(TaskFailed, match="BudgetExceeded"):
        handle.result(60)
    assert sum(step.cost for step in client.tasks.steps(handle.id)) == 400
    client.tasks.retry(handle.id, budget=5000)
    approve(client, handle.id)

    text_of_step = {item.step: item.chunk for item in handle.stream()}  # a drop has no chunk
    assert list(filter(None, text_of_step.values())) == [
        "outline of bees",
        "draft from outline of bees",
    ]
