"""The examples of the guides to agent frameworks run as they are written."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

from benchmarks.provider import LocalProvider, ToolCall, script
from coordq import Client
from tests.fixtures.processes import NewThreadWorker, NewWorker
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

EXAMPLES = DOCS / "examples/agents"
KILLED_IN_THE_SECOND_CALL = """
async def call_service(action, text):
    import os, pathlib
    with open("calls", "a") as calls:
        print(action, file=calls)
    if len(pathlib.Path("calls").read_text().split()) == 2:
        os.kill(os.getpid(), 9)
    return f"{action} of {text}"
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


@pytest.mark.filterwarnings("ignore:Function 'refund' has decorators other than @tool")
def test_the_guide_to_any_agent(
    client: Client,
    new_thread_worker: NewThreadWorker,
    provider: LocalProvider,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The approval replays the agent, which does not ask the model again."""
    pytest.importorskip("smolagents")
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    new_thread_worker(targets=[str(EXAMPLES / "any_support.py")])

    turns: list[ToolCall] = [("refund", {"order": 7}), ("final_answer", {"answer": "done"})]
    provider.model = lambda _: ("", [turns.pop(0)])

    handle = client.tasks.enqueue("support", {"question": "My cup is broken."})

    assert approve(client, handle.id) == {"tool": "refund", "args": {"order": 7}}
    assert handle.result(60) == "done"
    assert len(provider.calls) == 2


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
def test_a_graph_continues_after_an_approval_and_a_kill(
    client: Client, tmp_path: Path, new_worker: NewWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the interrupted side effect happens again."""
    pytest.importorskip("langchain")
    monkeypatch.chdir(tmp_path)
    module = tmp_path / "articles.py"
    module.write_text((EXAMPLES / "articles.py").read_text() + KILLED_IN_THE_SECOND_CALL)
    new_worker(targets=(str(module),), lease_s=60)

    handle = client.tasks.enqueue("write_article", {"topic": "bees"})

    assert approve(client, handle.id) == {"publish": "draft of bees"}
    assert handle.result(60) == "publication of draft of bees"
    assert (tmp_path / "calls").read_text().split() == ["draft", "publication", "publication"]
    assert [item.chunk for item in handle.stream() if item.chunk] == [{"status": "drafting"}]


def test_a_graph_keeps_its_chat_in_sqlite(
    *,
    client: Client,
    tmp_path: Path,
    new_thread_worker: NewThreadWorker,
    provider: LocalProvider,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """LangGraph itself can read the thread that the tasks have written."""
    sqlite = pytest.importorskip("langgraph.checkpoint.sqlite")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    new_thread_worker(targets=[str(EXAMPLES / "chat_graph.py")])

    for message in ("hello", script([("track", {"order": 7})])):
        client.tasks.enqueue("reply", {"chat": "ann", "message": message}).result(60)

    with sqlite.SqliteSaver.from_conn_string("chats.db") as saver:
        state = saver.get({"configurable": {"thread_id": "ann"}})["channel_values"]
    assert [one.type for one in state["messages"]] == ["human", "ai", "human", "ai", "tool", "ai"]
