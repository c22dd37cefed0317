"""Real frameworks inside `durable_models`, on real workers, each in an environment of its own.

The programs are in frameworks/. `scripts/install/frameworks` makes their environments.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import coordq
from benchmarks.provider import HttpRefusal, Json, LocalProvider, ToolCall, Turn
from coordq.errors import TaskFailed
from tests.waiting import wait_until
from tests.work.worker.worker_process import WorkerProcess

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]
PROGRAMS = Path(__file__).with_name("frameworks")
TASKS = {
    "agent_framework": ("with_asyncio_run", "in_async_task"),
    "agno": ("sync", "in_async_task"),
    "crewai": ("sync", "in_async_task"),
    "dspy": ("sync", "in_async_task"),
    "google_adk": ("with_asyncio_run", "in_async_task"),
    "litellm": ("with_asyncio_run", "in_async_task"),
    "llama_index": ("with_asyncio_run", "in_async_task"),
    "smolagents": ("tool_calling", "code"),
    "strands": ("sync", "in_async_task"),
}
"""The tasks of each framework's program."""
VARIABLES = {
    "OPENAI_API_KEY": "none",
    "GOOGLE_API_KEY": "none",
    # Without these, the frameworks would contact their makers.
    "AGNO_TELEMETRY": "false",
    "CREWAI_DISABLE_TELEMETRY": "true",
    "CREWAI_DISABLE_VERSION_CHECK": "true",
    "CREWAI_TRACING_ENABLED": "false",
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "true",
    "OTEL_SDK_DISABLED": "true",
}
ANSWER = "All done."


class FrameworkWorker(WorkerProcess):
    """A worker that runs the program of a framework with the given Python."""

    def __init__(self, framework: str, python: Path, folder: Path, url: str) -> None:
        targets = (str(PROGRAMS / f"with_{framework}.py"),)
        namespace = f"t-{coordq.new_id()}"
        super().__init__(folder, url, namespace, targets=targets, lease_s=60, stall_after_s=60)
        self.framework = framework
        self.effects = folder / "effects"
        self._python = python

    def command(self) -> list[str]:
        # Frameworks keep caches and databases in the home folder.
        variables = VARIABLES | {"EFFECTS": self.effects, "HOME": self.folder}
        settings = [f"{name}={value}" for name, value in variables.items()]
        return ["/usr/bin/env", *settings, str(self._python), *super().command()[1:]]


@dataclass
class Clerk:
    """Starts one task of a program, plays its model, and tells what it has done."""

    worker: FrameworkWorker
    task: str
    client: coordq.Client
    provider: LocalProvider

    def start(self, *turns: list[str], budget: int = 100_000) -> Any:
        """The model makes calls such as "search 1", those of a turn in parallel, and answers."""
        self.provider.model = lambda request: self._next_turn(turns, request)
        args = {"url": self.provider.url, "question": "Where is my order?"}
        return self.client.tasks.enqueue(self.task, args, budget=budget)

    def _next_turn(self, turns: tuple[list[str], ...], request: Json) -> Turn:
        # Look for the latest results, since the Responses API does not repeat earlier ones.
        text = json.dumps(request)
        done = [all(f"result of {call}" in text for call in turn) for turn in turns]
        position = max((index + 1 for index, is_done in enumerate(done) if is_done), default=0)
        calls = map(str.split, turns[position] if position < len(turns) else ())
        return self._in_words_of_agent([(name, {"n": int(n)}) for name, n in calls])

    def _in_words_of_agent(self, calls: list[ToolCall]) -> Turn:
        """Returns the turn that makes these calls. Without calls, it gives the answer."""
        match self.worker.framework, self.task:
            case "smolagents", "code":
                code = "\n".join(f"print({name}(**{args}))" for name, args in calls)
                return f"<code>\n{code or f'final_answer({ANSWER!r})'}\n</code>", []
            case "smolagents", _:
                return "", calls or [("final_answer", {"answer": ANSWER})]
            case "dspy", _:
                return "", calls or [("submit", {"answer": ANSWER})]
        return "" if calls else ANSWER, calls

    def effects(self) -> list[str]:
        return sorted(self.worker.effects.read_text().splitlines())

    def spent(self, handle: Any) -> float:
        return self.client.tasks.budgets(handle.id)[0].spent

    def wait_for(self, handle: Any, condition: Callable[[], object], what: str) -> None:
        """Waits for a condition, but fails at once if the task ends, is retried or is held."""

        def is_met() -> bool:
            task = handle.describe()
            if condition():
                return True
            assert not task.state.ended, f"the task has ended before {what}: {task}"
            assert not task.held, task.error
            assert not re.findall(rf"{handle.id} .* failed on .* retry in.*", self.worker.log())
            return False

        wait_until(is_met, within=120, what=what)

    def result(self, handle: Any) -> Any:
        self.wait_for(handle, lambda: handle.describe().state.ended, "its end")
        return handle.result()

    def warnings(self, handle: Any) -> list[str]:
        return [line for line in self.client.tasks.logs(handle.id) if "warning" in line]


@pytest.fixture(scope="module")
def worker(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, redis_url: str
) -> Iterator[FrameworkWorker]:
    """The tests of a framework share a worker, since it takes seconds to import one."""
    framework, has_own_environment = request.param
    if has_own_environment:
        subprocess.run([ROOT / "scripts/install/frameworks", framework], check=True)
        python = ROOT / ".venv/frameworks" / framework / "bin/python"
    else:
        pytest.importorskip(framework)
        python = Path(sys.executable)
    folder = tmp_path_factory.mktemp(framework)
    with FrameworkWorker(framework, python, folder, redis_url) as worker:
        yield worker


@pytest.fixture
def clerk(
    worker: FrameworkWorker, task: str, provider: LocalProvider, redis_url: str
) -> Iterator[Clerk]:
    worker.effects.write_text("")
    earlier_log = worker.log()
    with coordq.connect(redis_url, namespace=worker.settings.namespace) as client:
        yield Clerk(worker, task, client, provider)
    log = worker.log().removeprefix(earlier_log)
    sys.stdout.write(log)  # pytest shows it when the test fails
    assert "the replay continues without" not in log
    assert "caught the exception that suspends" not in log


def for_each_agent(*others: Any) -> pytest.MarkDecorator:
    """Runs a test with each task of each program as a long test, and with the `others`."""
    cases = [
        pytest.param((framework, True), task, id=f"{framework}-{task}", marks=pytest.mark.long)
        for framework, tasks in TASKS.items()
        for task in tasks
    ]
    names = "worker", "task"
    return pytest.mark.parametrize(names, [*cases, *others], indirect=["worker"], scope="module")


@for_each_agent(pytest.param(("smolagents", False), "tool_calling", id="smolagents of dev group"))
def test_after_a_kill_no_answer_is_paid_twice_and_no_marked_tool_runs_again(clerk: Clerk) -> None:
    """The framework starts from the beginning, and has to send the same requests as before."""
    provider = clerk.provider
    provider.held_call = 4
    handle = clerk.start(["search 1", "search 2"], ["price 3"], ["search 4"])
    clerk.wait_for(handle, lambda: len(provider.calls) == 4, "the last call")

    clerk.worker.signal(signal.SIGKILL, pid=clerk.worker.children()[-1])

    assert clerk.result(handle) == ANSWER
    assert clerk.effects() == ["price 3", "price 3", "search 1", "search 2", "search 4"]
    assert len(provider.calls) == 4 + 1
    del provider.calls[3]  # It was never answered.
    assert clerk.spent(handle) == sum(call.tokens for call in provider.calls)
    assert all("ran these tools again: price." in line for line in clerk.warnings(handle))


@for_each_agent()
def test_a_tool_waits_for_its_approval_and_then_runs_once(clerk: Clerk) -> None:
    """The wait has to pass through the framework's threads and error handlers."""
    tasks = clerk.client.tasks
    handle = clerk.start(["search 2"], ["search 1", "refund 3"], ["search 4"])
    clerk.wait_for(handle, lambda: tasks.approvals(handle.id), "an approval")
    (request,) = tasks.approvals(handle.id)
    assert request.proposal == {"tool": "refund", "args": {"n": 3}}
    assert "refund 3" not in clerk.effects()

    tasks.approve(handle.id, request=request.id)

    assert clerk.result(handle) == ANSWER
    assert clerk.effects() == ["refund 3", "search 1", "search 2", "search 4"]
    assert len(clerk.provider.calls) == 4
    assert clerk.warnings(handle) == []


@for_each_agent()
def test_a_429_and_a_500_cause_no_replay(clerk: Clerk) -> None:
    """Such errors are common, and a replay would repeat the tools without the decorator."""
    provider = clerk.provider
    provider.held_call = 1
    handle = clerk.start(["price 1"], ["search 2"])
    clerk.wait_for(handle, lambda: provider.calls, "the first call")

    provider.refuse_next = [HttpRefusal(429, headers={"retry-after": "1"}), HttpRefusal(500)]
    provider.release.set()

    assert clerk.result(handle) == ANSWER
    assert provider.refused == [429, 500]
    assert clerk.effects() == ["price 1", "search 2"]
    assert len(provider.calls) == 3


@for_each_agent()
def test_an_exhausted_budget_fails_the_task(clerk: Clerk) -> None:
    """Frameworks wrap errors, retry after them, or return them as their answer."""
    handle = clerk.start(["price 1"], ["search 2"], budget=1)

    with pytest.raises(TaskFailed, match="BudgetExceeded"):
        clerk.result(handle)

    assert len(clerk.provider.calls) == 1
