"""Each agent framework, and a plain loop, in the same scenarios with its real HTTP client."""

from __future__ import annotations

import json
import os
import runpy
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from benchmarks.provider import HttpRefusal, LocalProvider, ToolCall, script
from coordq import Client
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker
from tests.integrations.frameworks import application
from tests.pages import DOCS
from tests.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("exact_replays")]


@dataclass
class AgentRuns:
    """Starts the agent of one framework, and tells what it has done."""

    client: Client
    provider: LocalProvider
    framework: str
    folder: Path

    def start(
        self, *turns: list[ToolCall], limit: str = "", events: bool = False, **options: Any
    ) -> Any:
        args = {
            "framework": self.framework,
            "url": self.provider.url,
            "prompt": script(*turns),
            "folder": str(self.folder),
            "limits": [limit] if limit else [],
            "events": events,
        }
        return self.client.tasks.enqueue("serve", args, **options)

    def effects(self) -> list[str]:
        file = self.folder / "effects"
        return sorted(file.read_text().splitlines()) if file.exists() else []

    def next_request(self, handle: Any) -> Any:
        return wait_until(lambda: self.client.tasks.approvals(handle.id), what="a request")[0]

    def spent(self, handle: Any) -> float:
        return sum(step.cost for step in self.client.tasks.steps(handle.id))


@pytest.fixture(params=application.FRAMEWORKS)
def runs(
    request: pytest.FixtureRequest, client: Client, provider: LocalProvider, tmp_path: Path
) -> AgentRuns:
    pytest.importorskip("openai")
    pytest.importorskip(request.param)
    return AgentRuns(client, provider, request.param, tmp_path)


@pytest.fixture
def worker(client: Client) -> Iterator[None]:
    with InProcessWorker(client, application.agent):
        yield


def search(n: int) -> ToolCall:
    return "search", {"n": n}


def refund(n: int) -> ToolCall:
    return "refund", {"n": n}


def shown_chunks(handle: Any) -> list[str]:
    """Returns what a reader shows who applies the drops."""
    kept: list[Any] = []
    for item in handle.stream():
        if item.kind == "chunk":
            kept.append(item)
        elif item.kind == "drop":
            kept = [one for one in kept if one.step != item.step or one.index < item.index]
    return [one.chunk for one in kept]


@pytest.mark.parametrize(
    "runs",
    [
        pytest.param(name, marks=() if name == "agents" else pytest.mark.long)
        for name in application.FRAMEWORKS
    ],
    indirect=True,
)
def test_after_a_kill_only_the_interrupted_call_or_tool_runs_again(
    runs: AgentRuns, new_worker: Any
) -> None:
    """One kill hits two tasks, since a process takes seconds to import a framework."""
    new_worker(targets=(application.__file__,), lease_s=60, stall_after_s=60)
    runs.provider.held_call = 2
    in_call = runs.start([search(1)])
    next(item for item in in_call.stream() if item.kind == "chunk")
    hold = runs.folder / "hold 3"
    hold.touch()
    in_tool = runs.start([search(2), search(3)])
    wait_until(lambda: not hold.exists() and "found 2" in str(runs.client.tasks.steps(in_tool.id)))

    os.kill(int((runs.folder / "pid").read_text()), signal.SIGKILL)

    assert in_call.result(120) == "".join(shown_chunks(in_call)) == "Done: found 1"
    assert in_tool.result(120) == "Done: found 2, found 3"
    assert runs.effects() == ["search 1", "search 2", "search 3", "search 3"]
    assert len(runs.provider.calls) == 2 + 2 + 1


@pytest.mark.usefixtures("worker")
def test_a_tool_runs_after_an_approval_and_not_after_a_rejection(runs: AgentRuns) -> None:
    """Each call gets its own request, and the model hears the reviewer's note."""
    handle = runs.start([refund(2), search(1), refund(3)], [search(4)])

    for _ in range(2):
        request = runs.next_request(handle)
        if request.proposal == {"tool": "refund", "args": {"n": 2}}:
            assert "refund 2" not in runs.effects()
            runs.client.tasks.approve(handle.id, request=request.id)
        else:
            runs.client.tasks.reject(handle.id, request=request.id, note="too much")

    assert "refunded 2" in handle.result(60)
    assert "too much" in handle.result(60)
    assert runs.effects() == ["refund 2", "search 1", "search 4"]
    assert len(runs.provider.calls) == 3


with_adapters = pytest.mark.parametrize(
    "runs", [name for name in application.FRAMEWORKS if name != "openai"], indirect=True
)


@with_adapters
@pytest.mark.usefixtures("worker")
def test_a_replay_restores_what_tools_have_changed_in_their_objects(runs: AgentRuns) -> None:
    """The throttled attempt has changed it too, which must not count."""
    (runs.folder / "throttle 2").touch()

    runs.start([search(1)], [search(2)]).result(60)

    notes = (runs.folder / "notes").read_text()
    assert notes == "[Find(n=1), Find(n=2)] notes.last=2 notes.searching=0"
    assert (runs.folder / "searched").read_text() == "[1, 2]"
    assert runs.effects() == ["search 1", "search 2", "search 2"]


@with_adapters
@pytest.mark.usefixtures("worker")
def test_changes_of_parallel_tools_are_restored_in_the_order_of_their_ends(
    runs: AgentRuns, caplog: pytest.LogCaptureFixture
) -> None:
    """The first tool ends last, and takes back a change that the second one has seen."""
    (runs.folder / "follow 1").touch()
    (runs.folder / "throttle 3").touch()

    runs.start([search(1), search(2)], [search(3)]).result(60)

    notes = (runs.folder / "notes").read_text()
    assert notes == "[Find(n=2), Find(n=1), Find(n=3)] notes.last=3 notes.searching=0"
    assert (runs.folder / "searched").read_text() == "[2, 1, 3]"
    assert runs.effects() == ["search 1", "search 2", "search 3", "search 3"]
    assert "may have changed" not in caplog.text


@with_adapters
@pytest.mark.usefixtures("worker")
def test_a_repeated_tool_reports_a_field_that_a_parallel_tool_has_stored(runs: AgentRuns) -> None:
    """The second tool may have stored a change of the first tool's failed attempt."""
    (runs.folder / "follow 1").touch()
    (runs.folder / "lead 2").touch()
    (runs.folder / "throttle 1").touch()

    handle = runs.start([search(1), search(2)])
    handle.result(60)

    wait_until(lambda: "context.finds twice" in str(runs.client.tasks.logs(handle.id)))


@pytest.mark.usefixtures("worker")
def test_text_is_streamed_while_the_model_writes(runs: AgentRuns) -> None:
    """A streamed call reports its tokens only if the client asks for them."""
    runs.provider.held_call = 2
    handle = runs.start([search(1)])

    assert next(item.chunk for item in handle.stream() if item.kind == "chunk") == "Done:"
    runs.provider.release.set()

    assert shown_chunks(handle) == ["Done:", " found", " 1"]
    assert runs.spent(handle) == sum(call.tokens for call in runs.provider.calls)


@pytest.mark.usefixtures("worker")
@pytest.mark.parametrize("runs", ["pydantic_ai", "agents", "langchain_openai"], indirect=True)
def test_each_tool_call_result_and_approval_is_streamed_once(runs: AgentRuns) -> None:
    """The task is replayed after each of its two approvals."""
    handle = runs.start([search(1), search(2)], [refund(3)], [refund(4)], events=True)
    approved = runs.next_request(handle)
    runs.client.tasks.approve(handle.id, request=approved.id)
    wait_until(lambda: "refund 3" in runs.effects())
    runs.client.tasks.reject(handle.id, request=runs.next_request(handle).id, note="too much")

    items = list(handle.stream(timeout=60))

    assert {item.kind for item in items} == {"chunk", "end"}
    events = [item.chunk for item in items if isinstance(item.chunk, dict)]
    call = ["TOOL_CALL_START", "TOOL_CALL_ARGS", "TOOL_CALL_END"]
    result = ["TOOL_CALL_RESULT"]
    approval = [*call, "CUSTOM", *result]
    assert [event["type"] for event in events] == 2 * call + 2 * result + 2 * approval
    assert [json.loads(one["delta"])["n"] for one in events if "delta" in one] == [1, 2, 3, 4]
    *results, rejection = (event["content"] for event in events if "content" in event)
    assert (results, "too much" in rejection) == (["found 1", "found 2", "refunded 3"], True)
    assert events[11]["value"] == {"key": approved.key, "tool": "refund"}
    assert "".join(item.chunk for item in items if isinstance(item.chunk, str)) == handle.result()


@pytest.mark.usefixtures("worker")
def test_a_stream_that_breaks_off_is_not_taken_for_the_answer(runs: AgentRuns) -> None:
    """It is the adapter that has turned streaming on, and the step would keep the half for ever."""
    runs.provider.broken_call = 2
    handle = runs.start([search(1)])

    assert handle.result(60) == "Done: found 1"
    assert shown_chunks(handle) == ["Done:", " found", " 1"]


@pytest.mark.usefixtures("worker")
def test_a_used_up_budget_stops_the_agent(runs: AgentRuns) -> None:
    """The error comes in a tool, where a framework could hand it to the model."""
    handle = runs.start([search(1)], budget=10)

    with pytest.raises(TaskFailed, match="budget"):
        handle.result(60)

    assert (len(runs.provider.calls), runs.effects()) == (1, [])


@pytest.mark.usefixtures("worker")
@pytest.mark.parametrize(
    ("runs", "function"),
    [
        ("pydantic_ai", "for_pydantic_ai"),
        ("agents", "for_openai_agents"),
        ("langchain_openai", "for_langchain"),
    ],
    indirect=["runs"],
)
def test_cost_is_for_the_budget_and_tokens_is_for_the_limits(
    runs: AgentRuns, function: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guide's functions leave out cached tokens."""
    example = runpy.run_path(str(DOCS / "examples/agents/uncached_tokens.py"))
    runs.provider.cached_tokens = 30

    def charged(limit: str, **options: Any) -> list[float]:
        monkeypatch.setattr(application, "OPTIONS", options)
        runs.client.limits.set(limit, quota="100000/365days")
        handle = runs.start(limit=limit, budget=100_000)
        handle.result(60)
        return [runs.client.tasks.budgets(handle.id)[0].spent, runs.client.limits.get(limit).spent]

    with_price = charged("priced", cost=lambda _: 0.25)
    without_cached = charged("uncached", tokens=example[function])

    tokens = runs.provider.calls[0].tokens
    assert with_price == [0.25, tokens]
    assert without_cached == [tokens, tokens - 30]


@pytest.mark.usefixtures("worker")
def test_a_rate_limit_uses_up_no_attempt(runs: AgentRuns) -> None:
    """Neither that of the provider, nor one that a tool reports."""
    runs.provider.refuse_next = [HttpRefusal(429, headers={"retry-after": "0.01"})] * 3
    (runs.folder / "throttle 1").touch()

    handle = runs.start([search(1), search(2)], max_attempts=1)

    assert handle.result(60) == "Done: found 1, found 2"
    assert runs.effects() == ["search 1", "search 1", "search 2"]
    assert len(runs.provider.calls) == 2


@pytest.mark.usefixtures("worker")
@pytest.mark.parametrize(
    ("status", "code", "requests"),
    [(400, "bad_prompt", 1), (429, "insufficient_quota", 1), (500, "overloaded", 3)],
)
def test_only_an_error_that_may_pass_is_retried(
    runs: AgentRuns, status: int, code: str, requests: int
) -> None:
    """The step has three attempts, and the SDK must not add its own."""
    runs.provider.refuse_next = [HttpRefusal(status, code, {"retry-after": "0.01"})] * 10

    with pytest.raises(TaskFailed, match=code):
        runs.start().result(60)

    assert runs.provider.refused == [status] * requests


@pytest.mark.usefixtures("worker")
def test_a_cancel_ends_the_agent_inside_a_tool(runs: AgentRuns) -> None:
    """A framework could take it for a failure of the tool, and ask the model again."""
    (runs.folder / "hold 1").touch()
    handle = runs.start([search(1)])
    wait_until(runs.effects)

    runs.client.tasks.cancel(handle.id)

    wait_until(lambda: handle.describe().state == "cancelled")
    assert len(runs.provider.calls) == 1


@pytest.mark.usefixtures("worker")
def test_a_chat_answers_the_messages_that_came_while_its_agent_was_parked(runs: AgentRuns) -> None:
    """The agent runs twice in a round, and the next round uses the same keys again."""
    args = {"framework": runs.framework, "url": runs.provider.url, "folder": str(runs.folder)}
    chat = "chat", args, {"unique": "chat", "tenant": "acme"}
    runs.client.limits.set("model", concurrency=1)
    runs.client.limits.pause("model", 3600)
    handle = runs.client.tasks.signal_with_start(chat, "message", "One.")
    wait_until(lambda: handle.describe().state == "scheduled")

    for message in ("Two.", script([refund(3)]), ""):
        runs.client.tasks.signal_with_start(chat, "message", message)
    runs.client.limits.resume("model")
    runs.client.tasks.approve(handle.id, request=runs.next_request(handle).id)

    handle.result(60)
    assert "".join(shown_chunks(handle)) == "One.Two.Done: refunded 3"
    assert (len(runs.provider.calls), runs.effects()) == (4, ["refund 3"])


def test_a_run_continues_with_the_model_and_instructions_of_a_deploy(
    runs: AgentRuns, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It keeps the answers that it has paid for."""
    with InProcessWorker(runs.client, application.agent):
        handle = runs.start([search(1)], [refund(2)])
        request = runs.next_request(handle)
    monkeypatch.setattr(application, "MODEL", "second")
    monkeypatch.setattr(application, "INSTRUCTIONS", "Be polite.")

    with InProcessWorker(runs.client, application.agent):
        runs.client.tasks.approve(handle.id, request=request.id)
        assert handle.result(60) == "Done: found 1, refunded 2"

    assert [call.request["model"] for call in runs.provider.calls] == ["first", "first", "second"]
    assert "Be polite." in str(runs.provider.calls[-1].request)
    assert runs.effects() == ["refund 2", "search 1"]


@pytest.mark.usefixtures("worker")
def test_a_model_call_reserves_its_estimate_and_then_pays_what_it_has_used(runs: AgentRuns) -> None:
    """A replay, here for a throttled tool, takes nothing."""
    runs.client.limits.set("model", quota="100000/365days")
    (runs.folder / "throttle 1").touch()
    runs.provider.held_call = 1
    handle = runs.start([search(1)], limit="model")

    wait_until(lambda: runs.provider.calls)
    assert 300 <= runs.client.limits.get("model").spent < 1000
    runs.provider.release.set()
    handle.result(60)

    paid = sum(call.tokens for call in runs.provider.calls)
    wait_until(lambda: runs.client.limits.get("model").spent == paid)


@pytest.mark.long
@pytest.mark.usefixtures("worker")
def test_agents_with_a_limit_stay_under_the_quota_of_their_provider(runs: AgentRuns) -> None:
    """Neither bucket refills during the test, so a stalled machine cannot change the outcome."""
    runs.client.limits.set("model", quota="1000/365days")
    with LocalProvider(quota=1000, period_s=365 * 86400) as runs.provider:
        handles = [runs.start([search(n)], limit="model") for n in range(6)]
        wait_until(
            lambda: all(one.describe().state in {"scheduled", "succeeded"} for one in handles)
        )
        assert runs.provider.calls
        assert not runs.provider.refused

        unlimited = runs.start(*[[search(n)] for n in range(6)])
        wait_until(lambda: runs.provider.refused and unlimited.describe().state != "running")


@pytest.mark.usefixtures("worker")
def test_a_429_holds_back_the_other_agents_of_its_limit(runs: AgentRuns) -> None:
    """They wait in line, although they are deep inside their framework."""
    runs.client.limits.set("model", concurrency=5)
    runs.provider.refuse_next = [HttpRefusal(429, headers={"retry-after": "120"})]
    runs.start(limit="model")
    wait_until(lambda: runs.client.limits.get("model").paused_ms)

    second = runs.start([search(1)], limit="model", max_attempts=1)
    wait_until(lambda: runs.client.limits.get("model").waiting)

    assert not runs.provider.calls
    runs.client.limits.resume("model")
    assert second.result(60) == "Done: found 1"


@pytest.mark.usefixtures("worker")
def test_an_estimate_above_the_whole_quota_does_not_refuse_a_call(runs: AgentRuns) -> None:
    """The adapters guess 500 tokens for the answer alone, but these calls fit."""
    runs.client.limits.set("model", quota="450/0.2s")
    (runs.folder / "throttle 1").touch()

    assert runs.start([search(1)], limit="model").result(60) == "Done: found 1"
    assert len(runs.provider.calls) == 2
