"""The block and the adapters against a real model. scripts/README.md says how to run it."""

from __future__ import annotations

import json
import signal
import threading
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import accumulate
from pathlib import Path
from typing import Any

import httpx
import pytest

import coordq
from coordq import Client
from coordq.testing import InProcessWorker
from tests.integrations.any_agent import real_agents
from tests.integrations.any_agent.real_agents import AGENTS, KEY, URL, Answer
from tests.integrations.any_agent.support import shown_text
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not URL, reason="REAL_MODEL_URL is not set"),
    pytest.mark.parametrize("framework", AGENTS),
]


class Gateway(ThreadingHTTPServer):
    """Passes requests on to the real model, and leaves the second answer unfinished.

    A small model does not decide reliably, so the gateway demands a tool call after the user's
    message, and text after the tool's result. The model still writes the call and its arguments.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.last_roles: list[str] = []
        """The role of the last message in each request."""
        self.text = ""
        """The text of the finished answers. A model may also write some before a tool call."""
        self.tokens = 0
        """The tokens that the server has reported for the finished answers."""


class Forwarder(BaseHTTPRequestHandler):
    server: Gateway

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        role = body["messages"][-1]["role"]
        self.server.last_roles.append(role)
        is_held = len(self.server.last_roles) == 2
        body["tool_choice"] = "required" if role == "user" else "none"
        body |= {"parallel_tool_calls": False, "temperature": 0}
        headers = {"authorization": self.headers["authorization"]}
        url = URL.rstrip("/") + self.path
        with httpx.stream("POST", url, json=body, headers=headers, timeout=280) as answer:
            self.send_response(answer.status_code)
            self.send_header("content-type", answer.headers["content-type"])
            self.end_headers()
            for line in answer.iter_lines():
                self.wfile.write(f"{line}\n".encode())
                if not line.startswith("data: {"):
                    continue
                chunk = json.loads(line.removeprefix("data:"))
                text = "".join(one["delta"].get("content") or "" for one in chunk["choices"])
                if is_held and text:
                    self.wfile.write(b"\n")
                    break
                self.server.text += text
                self.server.tokens += (chunk.get("usage") or {}).get("total_tokens", 0)
        if is_held:
            with suppress(ConnectionError):
                self.rfile.read()  # Returns when the worker has been killed.

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def gateway() -> Iterator[Gateway]:
    with Gateway() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def test_a_real_answer_is_streamed_counted_and_replayed(client: Client, framework: str) -> None:
    """Real servers differ from our scripted one in their fields and in the pieces of a stream."""
    openai = pytest.importorskip("openai")
    agent = coordq.Agent("real")
    runs: list[Answer] = []

    @agent.task(max_attempts=1)
    async def answer(ctx: coordq.Context) -> str:
        async with openai.AsyncOpenAI(base_url=URL, api_key=KEY) as sdk:
            runs.append(await AGENTS[framework](sdk, "Name one colour."))
        await ctx.sleep(0.001)
        return runs[-1][0]

    with InProcessWorker(client, agent):
        handle = client.tasks.enqueue("answer", {}, budget=100_000)
        text = handle.result(280)

    first, replayed = runs
    assert first == replayed
    assert shown_text(handle) == text != ""
    assert client.tasks.budgets(handle.id)[0].spent == first[1] > 0
    assert "warning" not in str(client.tasks.logs(handle.id))


def test_a_real_tool_call_runs_once_although_two_workers_are_killed(
    client: Client, framework: str, gateway: Gateway, new_worker: Any, tmp_path: Path
) -> None:
    """One worker dies while the approval is open, and the next while the model is answering."""
    pytest.importorskip("openai")
    ledger = tmp_path / "refunds"
    args = {"framework": framework, "url": gateway.url, "ledger": str(ledger)}
    handle = client.tasks.enqueue("serve", args | {"prompt": "Refund order 7."}, budget=100_000)

    def has_ended() -> bool:
        return handle.describe().state.ended

    worker = new_worker(targets=(real_agents.__file__,))
    wait_until(lambda: client.tasks.approvals(handle.id) or has_ended(), within=280)
    assert not has_ended(), handle.describe()
    worker.signal_all(signal.SIGKILL)
    (request,) = client.tasks.approvals(handle.id)
    assert request.proposal == {"tool": "refund", "args": {"order": 7}}
    assert not ledger.exists()
    client.tasks.approve(handle.id, request=request.id)

    worker = new_worker(targets=(real_agents.__file__,))
    pieces = (item.chunk for item in handle.stream(timeout=280) if item.kind == "chunk")
    next(shown for shown in accumulate(pieces) if len(shown) > len(gateway.text))
    worker.signal_all(signal.SIGKILL)

    new_worker(targets=(real_agents.__file__,))
    text, tokens = handle.result(280)

    assert ledger.read_text() == "7\n"
    assert gateway.last_roles == ["user", "tool", "tool"]
    assert shown_text(handle) == gateway.text
    assert text
    assert gateway.text.endswith(text)
    assert client.tasks.budgets(handle.id)[0].spent == tokens == gateway.tokens > 0
