"""A fleet of busy agents is upgraded and rolled back, in the order that the guide gives."""

from __future__ import annotations

import shutil
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import pytest

import coordq
from benchmarks.provider import Json, LocalProvider, PaidCall, Turn
from coordq import Client
from tests.servers import Server
from tests.upgrade.provider_calls import CALLS
from tests.upgrade.versions import PRESENT, Deployment, WorkWentWrong, changed_copy
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

INTEGRATIONS: Final = (
    "plain_steps",
    "any_agent",
    "pydantic_ai",
    "openai_agents",
    "langchain",
    "langgraph",
)
"""The tasks in clerks.py."""
TEAMS: Final = ("session", "plan")
"""The tasks in teams.py that make the same calls."""
ANSWER: Final = "Done: page 0, page 1, refunded"
OUTPUT: Final = "One moment. " * 3 + ANSWER
STATES: Final = {"in a model call": "model 0", "in a tool": "look_up 0", "waiting": None}
"""The states in which runs meet the end of their release, with the call that stalls for that."""
PLANTED_KEYS: Final = {
    "openai_agents": r'(?<=run\.key\()"model"',
    "langgraph": r'(?<=_MODEL: Final = )"model"',
}
"""Where an adapter names the steps of its model calls."""
DRAIN_S: Final = 24
PATIENCE_S: Final = 240
"""Each worker imports four frameworks, which takes long on a busy machine."""


def answer(request: Json) -> Turn:
    results = [one["content"] for one in request["messages"] if one["role"] == "tool"]
    arguments = {"order": order_of(request)}
    if len(results) < 2:
        return "One moment. ", [("look_up", arguments | {"page": len(results)})]
    if len(results) == 2:
        return "One moment. ", [("refund", arguments)]
    return f"Done: {', '.join(results)}", []


def order_of(request: Json) -> str:
    return str(next(one["content"] for one in request["messages"] if one["role"] == "user"))


def name_of(call: PaidCall) -> str:
    """Returns one of CALLS."""
    turn = sum(one["role"] == "tool" for one in call.request["messages"])
    return f"model {turn}" if call.request["model"] == "small" else str(call.request["model"])


@dataclass
class Worker:
    release: str
    """Either "old" or "new"."""
    process: subprocess.Popen[bytes]
    stalled: dict[str, PaidCall] = field(default_factory=dict)
    """For each order, the first call that the provider has kept this worker waiting for."""
    is_answered: threading.Event = field(default_factory=threading.Event)
    """Set in the middle of the drain timeout, which ends the calls in `stalled`."""


class Fleet:
    """A supervisor, two workers and an application, with the provider that they call."""

    def __init__(
        self,
        deployment: Deployment,
        client: Client,
        provider: LocalProvider,
        tasks: Sequence[str],
        **versions: Path,
    ) -> None:
        self.tasks = tasks
        self.deployment = deployment
        self.client = client
        self.provider = provider
        self.versions = versions
        self.workers: dict[str, Worker] = {}
        self.late_calls: list[PaidCall] = []
        """The calls that a stopping worker has begun, although it should hand the run over."""
        self._supervisor: subprocess.Popen[bytes] | None = None
        self._application: subprocess.Popen[bytes] | None = None
        self._stalls: dict[tuple[str, str], str] = {}
        """For an order and a release, the call from which on the provider is slow."""
        provider.model = answer
        provider.during_answer = self._stall

    def _stall(self, call: PaidCall) -> None:
        worker, order = self.workers[call.api_key], order_of(call.request)
        first = self._stalls.get((order, worker.release))
        if first is None or CALLS.index(name_of(call)) < CALLS.index(first):
            return
        if worker.stalled.setdefault(order, call) is call:
            worker.is_answered.wait()
        else:
            self.late_calls.append(call)

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Gives up as soon as a task is held or has failed."""

        def is_true() -> object:
            for state in ("failed", "scheduled"):
                for task in self.client.tasks.list(state=state):
                    if task.held or task.state == "failed":
                        raise WorkWentWrong(f"{task.name}: {self.client.tasks.why(task.id)}")
            return condition()

        wait_until(is_true, within=PATIENCE_S, what=what)

    def stop(self, process: subprocess.Popen[bytes] | None) -> None:
        if process is not None:
            process.terminate()
            assert self.wait_for_exit(process) == 0

    def wait_for_exit(self, process: subprocess.Popen[bytes]) -> int:
        self.wait_until(lambda: process.poll() is not None, f"the end of {process.args!r}")
        return process.returncode

    def replace_supervisor(self, release: str) -> None:
        leaving = self._supervisor
        command = ["-m", "coordq", "supervisor", "--zone", "one"]
        self._supervisor = self.deployment.start(self.versions[release], *command)
        self.stop(leaving)

    def replace_application(self, release: str | None) -> None:
        leaving = self._application
        if release:
            command = ["customers.py", *self.tasks]
            self._application = self.deployment.start(self.versions[release], *command)
            enqueued = self.deployment.home / f"{self._application.pid}.enqueued"
            self.wait_until(enqueued.exists, "the application's first run")
        self.stop(leaving)

    def add_worker(self, release: str) -> None:
        """Starts a worker, and waits until it has taken a share of the load."""
        name = f"{release}-{len(self.workers)}"
        file = "teams.py" if self.tasks == TEAMS else "clerks.py"
        command = ["-m", "coordq", "worker", file, "--name", name, "--zone", "one"]
        options = ["--processes", "1", "--threads", "40", "--drain-timeout", f"{DRAIN_S}s"]
        variables = {"OPENAI_API_KEY": name, "OPENAI_BASE_URL": self.provider.url}
        process = self.deployment.start(self.versions[release], *command, *options, **variables)
        self.workers[name] = Worker(release, process)
        self.wait_until(lambda: any(one.api_key == name for one in self.provider.calls), name)

    def replace_workers(self, old: str, new: str) -> None:
        """Replaces the workers one at a time, with a run of each task in each state."""
        leaving = [one for one in self.workers.values() if one.process.poll() is None]
        runs = {}
        for name in self.tasks:
            for state, call in STATES.items():
                order = f"{name} {state} on {old}"
                if call:
                    self._stalls[order, old] = call
                runs[order] = self.client.tasks.enqueue(name, {"order": order}).id

        def is_in_its_state(order: str) -> bool:
            is_stalled = any(order in worker.stalled for worker in leaving)
            return is_stalled or bool(self.client.tasks.approvals(runs[order]))

        self.wait_until(lambda: all(map(is_in_its_state, runs)), "the runs to stall or to wait")
        for worker in leaving:
            self.add_worker(new)
            worker.process.terminate()
            # This is how long the calls take. A worker begins to hand over after a third.
            time.sleep(DRAIN_S / 2)
            worker.is_answered.set()
            assert self.wait_for_exit(worker.process) == 0

        approvals = self.client.tasks.approvals
        self.wait_until(lambda: all(map(approvals, runs.values())), "the runs to ask for approval")
        for task_id in runs.values():
            self.client.tasks.approve(task_id)
        get = self.client.tasks.get
        self.wait_until(lambda: all(get(one).state.ended for one in runs.values()), "their ends")

        for order, task_id in runs.items():
            releases = {
                name_of(one): self.workers[one.api_key].release for one in self.calls[order]
            }
            # Each call of a team goes to any worker, which may be an old one that is still there.
            first_of_new = "refund" if "waiting" in order or self.tasks == TEAMS else "model 2"
            assert (releases[first_of_new], releases["model 3"]) == (new, new), order
            assert releases["model 0"] == old, order
            self.check_run(task_id, self.calls[order])

    @property
    def calls(self) -> dict[str, list[PaidCall]]:
        """The calls of each order."""
        by_order = defaultdict(list)
        for call in self.provider.calls:
            by_order[order_of(call.request)].append(call)
        return by_order

    def check_run(self, task_id: str, calls: list[PaidCall]) -> None:
        """Checks that a run has made each call once, and has streamed and counted each once."""
        tasks = self.client.tasks
        task = tasks.get(task_id)
        result = list(CALLS) if task.name in TEAMS else ANSWER
        assert (task.state, task.result, task.crashes) == ("succeeded", result, 0)
        if tuple(map(name_of, calls)) != CALLS:
            made = [f"{name_of(call)} by {call.api_key}" for call in calls]
            raise WorkWentWrong(f"{task.name}: the calls were {made}")
        if task.name in TEAMS:
            return
        assert [budget.spent for budget in tasks.budgets(task_id)] == [tokens_of(calls)]

        chunks: dict[tuple[str, int], str] = {}
        for item in tasks.stream(task_id, timeout=PATIENCE_S):
            if item.kind == "chunk":
                assert (item.step, item.index) not in chunks
                chunks[item.step, item.index] = item.chunk
            elif item.kind == "drop":
                chunks = {
                    (step, index): text
                    for (step, index), text in chunks.items()
                    if step != item.step or index < item.index
                }
        assert "".join("".join(chunks.values()).split()) == "".join(OUTPUT.split()), task.name


def tokens_of(calls: list[PaidCall]) -> int:
    return sum(call.tokens for call in calls if call.request["model"] == "small")


@contextmanager
def busy_fleet(
    server: Server, home: Path, old: Path, new: Path, tasks: Sequence[str]
) -> Iterator[Fleet]:
    """Yields a fleet of the old release, which always has a run of each task going."""
    with (
        LocalProvider() as provider,
        Deployment(server, home) as deployment,
        coordq.connect(server.url) as client,
    ):
        for name in ("clerks.py", "teams.py", "provider_calls.py", "customers.py"):
            shutil.copy(Path(__file__).with_name(name), home)
        client.limits.set("model", quota="100000000/30d", concurrency=100)
        fleet = Fleet(deployment, client, provider, tasks, old=old, new=new)
        fleet.replace_supervisor("old")
        fleet.replace_application("old")
        fleet.add_worker("old")
        try:
            yield fleet
        finally:  # After a failure, the provider's threads would otherwise wait forever.
            for worker in fleet.workers.values():
                worker.is_answered.set()


@pytest.mark.parametrize("tasks", [INTEGRATIONS, TEAMS], ids=["integrations", "teams"])
def test_busy_agents_go_through_an_upgrade_and_a_rollback(
    server: Server, pinned: Path, tmp_path: Path, tasks: Sequence[str]
) -> None:
    with busy_fleet(server, tmp_path / "home", pinned, PRESENT, tasks) as fleet:
        fleet.add_worker("old")

        fleet.replace_supervisor("new")
        fleet.replace_workers("old", "new")
        fleet.replace_application("new")

        fleet.replace_application("old")
        fleet.replace_workers("new", "old")
        fleet.replace_supervisor("old")

        fleet.replace_application(None)
        calls = fleet.calls
        files = fleet.deployment.home.glob("*.enqueued")
        enqueued = [task_id for file in files for task_id in file.read_text().split()]
        for task_id in enqueued:
            arguments = fleet.client.tasks.get(task_id).args
            assert arguments is not None
            fleet.check_run(task_id, calls[arguments["order"]])
        assert len(calls) == len(enqueued) + 2 * len(tasks) * len(STATES)

        assert not fleet.late_calls
        assert not fleet.client.bus.dead_letters.list()
        limit = fleet.client.limits.get("model")
        assert limit.spent == sum(map(tokens_of, calls.values()))
        assert (limit.running, limit.waiting) == (0, 0)
        for version in (pinned, PRESENT):
            fleet.deployment.run(version, "-m", "coordq", "queue", "audit")


def test_tasks_that_ask_outside_a_step_follow_the_changelog(
    server: Server, pinned: Path, tmp_path: Path
) -> None:
    """A replay in 0.5.0 asks again, so a task does that once when it changes its release."""
    with busy_fleet(server, tmp_path / "home", pinned, PRESENT, TEAMS) as fleet:
        tasks, queues = fleet.client.tasks, fleet.client.queues

        def begin(order: str) -> str:
            task_id = tasks.enqueue("question", {"order": order}).id
            fleet.wait_until(lambda: tasks.approvals(task_id), "the answer")
            return task_id

        def replace_the_worker(release: str) -> None:
            leaving = list(fleet.workers.values())[-1]
            queues.pause("askers")
            fleet.add_worker(release)
            fleet.stop(leaving.process)
            queues.resume("askers")

        def finish(task_id: str) -> list[str]:
            assert tasks.result(task_id, timeout=PATIENCE_S) == "look_up 0"
            return [name_of(call) for call in fleet.calls[tasks.get(task_id).args["order"]]]

        upgraded = begin("upgraded")
        replace_the_worker("new")
        tasks.approve(upgraded)
        assert finish(upgraded) == ["model 0", "look_up 0", "look_up 0", "refund"]

        staying, rolled_back = begin("staying"), begin("rolled back")
        tasks.approve(staying)
        assert finish(staying) == ["model 0", "look_up 0", "refund"]

        replace_the_worker("old")
        tasks.approve(rolled_back)
        wait_until(lambda: tasks.get(rolled_back).held, within=PATIENCE_S, what="the hold")
        fleet.deployment.run(pinned, "-m", "coordq", "resume", "--yes", rolled_back)
        assert finish(rolled_back) == ["model 0", "look_up 0", "look_up 0", "look_up 0", "refund"]


@pytest.mark.parametrize("integration", PLANTED_KEYS)
def test_busy_agents_catch_another_key_for_a_model_call(
    server: Server, pinned: Path, tmp_path: Path, integration: str
) -> None:
    """The test above fails if a release changes the key of its model calls."""
    planted = changed_copy(tmp_path / "planted", PLANTED_KEYS[integration], '"llm"')

    with (
        busy_fleet(server, tmp_path / "home", pinned, planted, INTEGRATIONS) as fleet,
        pytest.raises(WorkWentWrong, match=f"^{integration}: "),
    ):
        fleet.replace_workers("old", "new")
