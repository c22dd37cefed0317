"""The debate of docs/teams/jobs.md, through two kills, against a provider with its own ledger."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from coordq import Client
from coordq.errors import TaskFailed
from tests.fixtures.processes import NewWorker
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
pytest.importorskip("openai")

EXAMPLE = str(DOCS / "examples/agents/debate_team.py")
BUDGET = 20_000
TOKENS = {"gpt-5": 1500, "gpt-5-mini": 700}
AGENTS = {"gpt-5": "bull", "gpt-5-mini": "bear"}
LAST_TURN = 8


class Request(NamedTuple):
    thesis: str
    turn: int
    model: str


class Provider(ThreadingHTTPServer):
    """Answers `<thesis> <turn>`, and agrees in the last turn unless the thesis is endless."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests: list[Request] = []
        self.unanswered: list[Request] = []
        self.never_answers: set[tuple[str, int]] = set()
        """The first request for each of these turns gets no answer."""
        self.is_closing = threading.Event()

    def ledger(self, thesis: str) -> dict[tuple[str, str], int]:
        """The tokens of the answered requests, by agent and model."""
        answered = Counter(self.requests) - Counter(self.unanswered)
        calls = Counter(one.model for one in answered.elements() if one.thesis == thesis)
        return {(AGENTS[model], model): amount * TOKENS[model] for model, amount in calls.items()}


class Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        thesis, turn = re.search(r"was: (\w+) ?(\d*)", body["messages"][0]["content"]).groups()
        request = Request(thesis, int(turn or 0) + 1, body["model"])
        self.server.requests.append(request)
        if request[:2] in self.server.never_answers:
            self.server.never_answers.remove(request[:2])
            self.server.unanswered.append(request)
            self.server.is_closing.wait()
            return
        agrees = request.turn == LAST_TURN and thesis != "endless"
        message = {"role": "assistant", "content": f"{thesis} {request.turn}{' AGREED' * agrees}"}
        answer = {
            "model": request.model,
            "choices": [{"index": 0, "finish_reason": "stop", "message": message}],
            "usage": {"prompt_tokens": TOKENS[request.model] - 100, "completion_tokens": 100},
        }
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_: Any) -> None:
        pass


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Iterator[Provider]:
    with Provider() as provider:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        monkeypatch.setenv("OPENAI_BASE_URL", f"http://127.0.0.1:{provider.server_port}/v1")
        monkeypatch.setenv("OPENAI_API_KEY", "none")
        yield provider
        provider.is_closing.set()
        provider.shutdown()


def test_the_program_prints_each_speaker_and_the_bill(
    provider: Provider, new_worker: NewWorker, url: str
) -> None:
    new_worker(targets=(EXAMPLE,), processes=1)

    command = [sys.executable, EXAMPLE, "buy"]
    printed = subprocess.check_output(command, env=os.environ | {"COORDQ_URL": url}, timeout=120)

    *turns, bull, bear = printed.decode().splitlines()
    assert turns[:2] == ["bull: buy 1", "bear: buy 2"]
    assert turns[LAST_TURN - 1 :] == ["bear: buy 8 AGREED"]
    assert (bull, bear) == ("bull gpt-5 6000.0", "bear gpt-5-mini 2800.0")
    assert len(provider.requests) == LAST_TURN


@pytest.mark.long
def test_the_jobs_of_two_tenants_survive_two_kills(
    provider: Provider, new_worker: NewWorker, client: Client
) -> None:
    tenants = {"agreeable": "acme", "endless": "beta", "cancelled": "beta"}
    provider.never_answers = {(thesis, turn) for thesis in tenants for turn in (2, 5)}
    provider.never_answers.add(("cancelled", 7))
    worker = new_worker(targets=(EXAMPLE,), processes=1)
    handles = {
        thesis: client.tasks.enqueue("debate", {"thesis": thesis}, tenant=tenant)
        for thesis, tenant in tenants.items()
    }
    jobs = {thesis: client.jobs.get(handle.id) for thesis, handle in handles.items()}

    for kills in (1, 2):
        wait_until(lambda: len(provider.unanswered) == kills * len(tenants), within=120)  # noqa: B023
        os.kill(worker.children()[-1], signal.SIGKILL)
    wait_until(lambda: not provider.never_answers, within=120)
    jobs["cancelled"].cancel()
    streams = {thesis: list(job.stream(timeout=120)) for thesis, job in jobs.items()}

    assert handles["agreeable"].result(timeout=1) == "agreeable 8 AGREED"
    with pytest.raises(TaskFailed, match="BudgetExceeded"):
        handles["endless"].result(timeout=1)
    assert streams["cancelled"][-1].state == "cancelled"
    assert max(one.turn for one in provider.requests if one.thesis == "cancelled") == 7
    assert BUDGET <= sum(provider.ledger("endless").values()) < BUDGET + max(TOKENS.values())
    for thesis, job in jobs.items():
        bill = job.cost(by=["agent", "model"])
        assert {(one.agent, one.model): one.cost for one in bill.groups} == provider.ledger(thesis)
        said = [(item.agent, item.chunk) for item in streams[thesis] if item.kind == "chunk"]
        answered = sorted({one for one in provider.requests if one.thesis == thesis})
        assert [(agent, text.removesuffix(" AGREED")) for agent, text in said] == [
            (AGENTS[one.model], f"{thesis} {one.turn}")
            for one in answered
            if one[:2] != ("cancelled", 7)
        ]
    for tenant in ("acme", "beta"):
        theses = [thesis for thesis, owner in tenants.items() if owner == tenant]
        paid = sum(sum(provider.ledger(thesis).values()) for thesis in theses)
        assert client.jobs.cost(tenant=tenant).cost == paid
    assert Counter(provider.requests) - Counter(provider.unanswered) <= Counter(
        set(provider.requests)
    )


@pytest.mark.long
def test_a_larger_budget_continues_the_debate(
    provider: Provider, new_worker: NewWorker, client: Client, url: str
) -> None:
    new_worker(targets=(EXAMPLE,), processes=1)
    handle = client.tasks.enqueue("debate", {"thesis": "buy"}, budget=3000)
    with pytest.raises(TaskFailed, match=f"`coordq retry {handle.id} --budget UNITS`") as failure:
        handle.result(timeout=120)
    assert failure.value.error["type"] == "BudgetExceeded"

    command = [sys.executable, "-m", "coordq", "retry", handle.id, "--budget", str(BUDGET)]
    subprocess.check_output(command, env=os.environ | {"COORDQ_URL": url}, timeout=120)

    assert handle.result(timeout=60) == "buy 8 AGREED"
    assert [one.turn for one in provider.requests] == [*range(1, LAST_TURN + 1)]
    assert client.jobs.get(handle.id).cost().cost == sum(provider.ledger("buy").values())


PLAIN_SPEAKER = """
from openai import AsyncOpenAI
import coordq
from coordq.integrations.any_agent import durable_models

bull = coordq.Agent("bull")

@bull.on(visibility_timeout=1)
async def support(body: str):
    async with AsyncOpenAI() as openai:
        with durable_models(limits=["provider"]):
            messages = [{"role": "user", "content": f"The last turn was: {body}"}]
            answer = await openai.chat.completions.create(model="gpt-5", messages=messages)
    return answer.choices[0].message.content
"""


@pytest.mark.long
def test_a_kill_frees_the_permit_of_a_plain_listeners_call(
    provider: Provider, new_worker: NewWorker, client: Client, tmp_path: Path
) -> None:
    (file := tmp_path / "plain.py").write_text(PLAIN_SPEAKER)
    client.limits.set("provider", concurrency=1)
    provider.never_answers = {("cut", 1)}
    worker = new_worker(targets=(str(file),), processes=1)
    wait_until(client.bus.groups, what="the mailbox")
    sent = client.bus.send("bull", "cut", tenant="acme")
    wait_until(lambda: provider.unanswered, what="the call")

    os.kill(worker.children()[-1], signal.SIGKILL)

    assert client.bus.ask("bull", "next", timeout=100) == "next 1"
    assert client.bus.delivery(sent.id, wait=100).ended
    wait_until(lambda: client.jobs.cost(tenant="acme").cost == TOKENS["gpt-5"], what="the bill")
    assert Counter(one.thesis for one in provider.requests) == {"cut": 2, "next": 1}
