"""The example of the guide to chat pages works with AG-UI's own client."""

from __future__ import annotations

import asyncio
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import coordq
from benchmarks.provider import LocalProvider, script
from coordq import Client
from coordq.errors import ApprovalRejected
from coordq.testing import InProcessWorker
from tests.fixtures.processes import NewWorker
from tests.pages import DOCS
from tests.waiting import wait_until

pytest.importorskip("ag_ui")

from ag_ui.core import RunAgentInput

from coordq.integrations.ag_ui import resumed_task_id, stream_run

pytestmark = pytest.mark.integration

EXAMPLES = DOCS / "examples/agents"
NODE_TOOLS = Path(sys.prefix) / "mcp-inspector"


@pytest.fixture
def url_with_namespace(redis_url: str, namespace: str) -> str:
    return f"{redis_url}?ns={namespace}"


def start_page(*arguments: str) -> subprocess.Popen[bytes]:
    """Starts the example's script. Without AG-UI's client, the test is skipped or fails in CI."""
    if not (NODE_TOOLS / "node_modules/@ag-ui/client").exists():
        end = pytest.fail if os.environ.get("REQUIRE_MCP_INSPECTOR") else pytest.skip
        end("scripts/install/mcp-inspector installs AG-UI's client")
    source = (EXAMPLES / "chat_page.mjs").read_text()
    return subprocess.Popen(
        ["node", "--input-type=module", "--eval", source, "chat_page.mjs", *arguments],
        cwd=NODE_TOOLS,
        env={"PATH": f"{NODE_TOOLS}/node/bin:{os.environ['PATH']}"},
        stdout=subprocess.PIPE,
    )


@pytest.mark.long
def test_a_page_follows_a_run_through_an_approval_and_a_killed_worker(
    client: Client,
    url_with_namespace: str,
    provider: LocalProvider,
    new_worker: NewWorker,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The page has shown half an answer by then, which has to disappear."""
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    provider.held_call = 2
    worker = new_worker(targets=(str(EXAMPLES / "chat_page.py"),), lease_s=60, stall_after_s=60)
    variables = os.environ | {"COORDQ_URL": url_with_namespace}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/chat"
        serve = [sys.executable, "-m", "uvicorn", "chat_page:app", "--fd", str(listener.fileno())]
        with (
            # It comes first, because a skip would wait forever for the web server to exit.
            start_page(url, script([("refund", {"order": 7})])) as page,
            subprocess.Popen(
                serve, cwd=EXAMPLES, env=variables, pass_fds=[listener.fileno()]
            ) as web,
        ):
            try:
                (task,) = wait_until(client.tasks.list)
                next(
                    one for one in client.tasks.stream(task.id, timeout=120) if one.chunk == "Done:"
                )
                os.kill(worker.children()[0], signal.SIGKILL)
                output, _ = page.communicate(timeout=120)
            finally:
                web.kill()
                page.kill()

    _, call, result, text = json.loads(output)
    (refund,) = call["toolCalls"]
    assert json.loads(refund["function"]["arguments"]) == {"order": 7}
    assert (result["toolCallId"], result["content"]) == (refund["id"], "refunded 7")
    assert (text["role"], text["content"]) == ("assistant", "Done: refunded 7")
    assert len(provider.calls) == 3


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Model .* is deprecated")
def test_the_example_ends_a_run_whose_approval_has_timed_out(
    client: Client, provider: LocalProvider, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """It would otherwise stay in Redis as a dead letter."""
    monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    impatient = tmp_path / "chat_page.py"
    impatient.write_text((EXAMPLES / "chat_page.py").read_text().replace('"1d"', '"50ms"'))

    with InProcessWorker(client, runpy.run_path(str(impatient))["agent"]):
        handle = client.tasks.enqueue("answer", {"question": script([("refund", {"order": 7})])})

        assert "has expired" in handle.result(60)
    assert [item.chunk for item in handle.stream()][-2] == handle.result(60)


agent = coordq.Agent("plain")


@agent.task(max_attempts=1)
async def ask(ctx: coordq.Context) -> None:
    await ctx.emit("Shall I?")
    await ctx.emit({"progress": 1})
    try:
        await ctx.wait_approval("go", proposal="delete all")
    except ApprovalRejected as error:
        raise RuntimeError(f"secret {error.facts['note']}") from None


def request_for(*resume: Any) -> RunAgentInput:
    return RunAgentInput(thread_id="t", run_id="r", messages=[], resume=list(resume))


def run_of(url: str, task_id: str, run: RunAgentInput) -> list[Any]:
    async def read() -> list[Any]:
        async with coordq.connect_async(url) as client:
            return [event async for event in stream_run(client, task_id, run, by="ann")]

    return asyncio.run(read())


def test_only_a_clear_yes_to_the_right_task_approves(
    client: Client, url_with_namespace: str
) -> None:
    """The request comes from a browser. The page also must not see why a task has failed."""
    url = url_with_namespace
    with InProcessWorker(client, agent):
        mine, other = (ask.enqueue(client).id for _ in range(2))
        *shown, finished = run_of(url, mine, request_for())
        (interrupt,) = finished.outcome.interrupts
        answer = {"interruptId": interrupt.id, "status": "resolved"}
        yes = request_for(answer | {"payload": {"approved": True}})

        assert run_of(url, other, yes)[-1].code == "invalid-input"
        assert client.tasks.approvals(mine)

        unclear = request_for(answer | {"payload": {"approved": "yes", "note": "note"}})
        assert resumed_task_id(unclear) == mine
        events = run_of(url, mine, unclear)
        assert run_of(url, mine, yes) == events

    assert [one.delta for one in shown if one.type == "TEXT_MESSAGE_CONTENT"] == ["Shall I?"]
    assert interrupt.metadata == {"key": "go", "proposal": "delete all"}
    assert [one.type for one in events] == ["RUN_STARTED", "RUN_ERROR"]
    assert "secret" not in events[-1].message
    assert "secret note" in str(client.tasks.get(mine).error)
