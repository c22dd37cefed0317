"""Runs cases on one real worker, and plays the people around them, who approve and cancel."""

from __future__ import annotations

import json
import signal
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import coordq
from coordq import Client
from coordq.errors import Conflict, CoordqError, DuplicateTask, InvalidInput, NotFound, QueueFull
from coordq.work.tasks.options.model import DEFAULTS, make_template
from coordq.work.tasks.shards.placement import shard_of_task
from tests.waiting import wait_until
from tests.work.pairs import oracle
from tests.work.pairs.covering_array import Row
from tests.work.pairs.factors import (
    ACCOUNT,
    CANCELLED_IN_WAIT,
    HELD,
    LIMITS,
    NEVER_STARTS,
    PLAN_WAYS,
    QUEUES,
    RETRIED_BY_HAND,
    WORKER_OPTIONS,
    Case,
)
from tests.work.pairs.handlers import arguments, call_options, declare, note, read_notes
from tests.work.pairs.ways import Producer, Refusal, Ways
from tests.work.worker.worker_process import WorkerProcess

ACTIVE_MAX = 8
"""How many cases are enqueued beside each other, once the worker runs."""
FULL_QUEUES = [queue for queue in QUEUES if queue.startswith("full")]
POLL_S = 0.1
PATIENCE_S = 90
"""The test gives up when no case has ended for so long."""
UNFINISHED = ("waiting", "scheduled", "ready", "running", "suspended")
WORKER_FILE = """
from functools import partial
from pathlib import Path
from tests.work.pairs.handlers import load_agents

globals().update(load_agents(Path(__file__).parent))
"""
QUEUE_SETTINGS = {
    "in turns": (),
    "in order": tuple((queue, None) for queue in QUEUES),
    "by weight": tuple(zip(QUEUES, (1, 5, 2, 1), strict=True)),
}


class Trial:
    """One case on its way through the worker."""

    def __init__(self, case: Case, producer: Producer, root: Path) -> None:
        self.case = case
        self.producer = producer
        self.client = producer.client
        self.folder = root / case.name
        self.task: Any = None
        self.enqueued_at = 0.0
        self.own_options: dict[str, Any] = {}
        self.rival_ids: list[str] = []
        self.duplicate = ""
        """What became of its duplicate; "late" if the task changed its state at the same time."""
        self.duplicate_ids: list[str] = []
        self.was_retried = False
        self.has_ended = False
        self.folder.mkdir()
        (self.folder / "notes").touch()
        try:
            declare(case, self.folder)
        except InvalidInput as error:
            note(self.folder, "refused", message=error.message)
            self.has_ended = True
        else:
            (self.folder / "row.json").write_text(json.dumps(case.row))

    def notes(self, *events: str) -> list[dict[str, Any]]:
        return [entry for entry in read_notes(self.folder) if entry["event"] in events]

    @property
    def refusal(self) -> str:
        return " ".join(entry["message"] for entry in self.notes("refused"))

    def helpers(self) -> list[Any]:
        """Returns its rivals and its parent."""
        parents = [self.task.spec.parent] if "spawn" in self.case["way"] else []
        return [self.client.tasks.get(one) for one in (*self.rival_ids, *parents) if one]

    def _prepare(self) -> None:
        """Creates the limits and the plan that the task needs."""
        case = self.case
        if case["limits"]:
            limit = case.name if case["limits"] in {"key", "{tenant}"} else case.limit
            self.client.limits.set(limit, **LIMITS[case["limits"]])
        if case["work"] == "steps":
            self.client.limits.set("steps", concurrency=1)
        if case["work"] == "run_plan":
            with self.client.plans.open(f"{case.name}-work", me="operator") as plan:
                plan.add("item", task="echo", args={"value": 1})

    def enqueue(self) -> None:
        case = self.case
        self._prepare()
        if case["ending"] in NEVER_STARTS or case.crashes_worker:
            self.pause()
        self.enqueued_at = time.time()
        if case["at"]:
            self.own_options["at"] = self.enqueued_at + 0.3
        if case["assignee"]:
            self.own_options["assignee"] = case.name
        if case["id"]:
            self.own_options["id"] = coordq.new_id(self._shard_for_id())
        (self.folder / "call.json").write_text(json.dumps(self.own_options))
        try:
            getattr(Ways(self.producer, self.folder), case["way"])()
        except (CoordqError, Refusal) as error:
            note(self.folder, "refused", message=str(error))

    def _shard_for_id(self) -> int:
        """A chosen id has to be of the shard of the task's unique key."""
        if not self.case["unique"]:
            return 0
        tenant = self.case.task_options().get("tenant")
        options = DEFAULTS.merge(unique=str(ACCOUNT), tenant=tenant)
        spec = make_template(self.case.name, options).spec
        return shard_of_task(spec, self.case["shards"])

    def pause(self) -> None:
        self.client.limits.pause(f"task:{self.case.name}")

    def resume(self) -> None:
        with suppress(NotFound):
            self.client.limits.resume(f"task:{self.case.name}")

    def advance(self) -> None:
        """Does what the task is waiting for."""
        if self.task is None:
            self._find_task()
            return
        self.task = self.client.tasks.get(self.task.id, load_blobs=False)
        if self.task.state.ended:
            self._after_end()
        elif self.case["ending"] == "is cancelled before it starts":
            self._cancel()
        elif self.task.held and self.case["ending"] in HELD:
            self._end_hold()
        elif self.task.state == "suspended":
            self._answer_wait()
        elif self.task.state == "running" and self.notes("worked"):
            self._meet_handler()

    def _end_hold(self) -> None:
        tasks = self.client.tasks
        with suppress(Conflict):  # a new worker may be trying it
            if self.case["ending"] == "is held and resumed":
                digest = tasks.preview_resume(self.task.id).digest
                tasks.resume(self.task.id, expected_digest=digest)
            else:
                args = tasks.get(self.task.id).args or {}
                tasks.retry(self.task.id, from_step=f"old {args['part']}")
            note(self.folder, "hold ended")

    def _cancel(self) -> None:
        force = self.case["ending"] == "is cancelled by force"
        spec = self.task.spec
        has_origin = self.case["way"] not in {"detached_spawn", "callback"}
        if self.case["cancels"] == "the task" or not has_origin:
            self.client.tasks.cancel(self.task.id, force=force)
        elif spec.flow:
            self.client.flows.cancel(spec.flow, force=force)
        else:
            self.client.tasks.cancel(spec.parent or self.task.id, force=force)

    def _find_task(self) -> None:
        if self.case["way"] == "map":  # its tasks are made, or refused, when its list is known
            for flow in self.client.flows.list(name=self.case.name, state="failed"):
                errors = [node.error for node in self.client.flows.get(flow.id).nodes]
                note(self.folder, "refused", message=str(errors))
        plan_errors = self._plan_errors()  # read first, since a task that fails also fails its plan
        self.has_ended = bool(self.refusal)
        if tasks := self.client.tasks.list(name=self.case.name):
            self.task = self.client.tasks.get(tasks[0].id)
            self._send_rival()
        elif plan_errors:
            note(self.folder, "refused", message=str(plan_errors))

    def _plan_errors(self) -> list[Any]:
        if self.case["way"] not in PLAN_WAYS:
            return []
        failed = self.client.tasks.list(name="coordq.plan", state="failed")
        drivers = [self.client.tasks.get(one.id) for one in failed]
        return [one.error for one in drivers if (one.args or {})["plan"] == self.case.name]

    def _send_rival(self) -> None:
        if not self.case["limits"]:
            return
        options: Any = {"limits": [self.case.limit]}
        if self.case["limits"] == "of its tenant":
            options = {"tenant": self.case.name}
        args = {"folder": str(self.folder), "task_id": self.task.id}
        self.rival_ids.append(self.client.tasks.enqueue("rival", args, **options).id)

    def _answer_wait(self) -> None:
        tasks = self.client.tasks
        if self.case["work"] == "signal":
            self._send_signal()
        for request in tasks.approvals(self.task.id):
            with suppress(CoordqError):  # a total timeout may pass just now
                tasks.approve(self.task.id, request=request.id, value="value")
        is_to_be_cancelled = self.case["ending"] in CANCELLED_IN_WAIT
        if is_to_be_cancelled and "never" in tasks.why(self.task.id):
            self._cancel()

    def _send_signal(self) -> None:
        """The duplicate comes when the task is ready to go on from its wait."""
        self.pause()
        if self.client.tasks.signal(self.case.name, "value", ttl=0):
            self.task = self.client.tasks.get(self.task.id, load_blobs=False)
            if self.task.state == "ready":
                self._send_duplicate()
        self.resume()

    def _meet_handler(self) -> None:
        """The handler has done its work, and holds its limit and key until it is told to go on."""
        go = self.folder / "go"
        if go.exists():
            return
        self._send_rival()
        self._send_duplicate()
        go.touch()
        if self.case["ending"] == "is cancelled while it runs":
            self._cancel()

    def _send_duplicate(self) -> None:
        if not self.case["unique"] or self.duplicate:
            return
        options = call_options(self.folder)
        options.pop("id", None)
        function = declare(self.case, self.folder).options(**options)
        try:
            handle = function.enqueue(self.client, **arguments(self.folder, "duplicate"))
        except DuplicateTask:
            outcome = "rejected"
        else:
            outcome = "created" if handle.created else "dropped"
            self.duplicate_ids += [handle.id] if handle.created else []
        now = self.client.tasks.get(self.task.id, load_blobs=False)
        is_unchanged = (now.state, now.fence) == (self.task.state, self.task.fence)
        self.duplicate = outcome if is_unchanged else "late"

    def _after_end(self) -> None:
        others = [*self.helpers(), *map(self.client.tasks.get, self.duplicate_ids)]
        if not all(other.state.ended for other in others):
            return
        is_to_be_retried = self.case["ending"] in RETRIED_BY_HAND and not self.was_retried
        if is_to_be_retried and self.task.state == "failed":
            (self.folder / "mended").touch()
            if not self.task.superseded:
                with suppress(DuplicateTask):  # a debounced duplicate keeps the key for a while
                    self._retry()
                return
            with pytest.raises(Conflict, match="superseded"):
                self._retry()
        self.task = self.client.tasks.get(self.task.id)
        self.has_ended = True

    def _retry(self) -> None:
        """A retry by hand needs room, also for a task that was once forced into its queue."""
        queue = self.task.spec.queue
        current_options = self.case["ending"] == "is retried with its current options"
        retry = partial(self.client.tasks.retry, self.task.id, current_options=current_options)
        try:
            retry()
        except QueueFull:
            assert queue in FULL_QUEUES
            self.client.queues.set(queue, max_backlog=1000)
            try:
                retry()
            finally:
                self.client.queues.set(queue, max_backlog=1)
        self.was_retried = True

    def explain(self) -> str:
        if self.task is None:
            schedules = [one for one in self.client.schedules.list() if one.name == self.case.name]
            return f"It has neither a task nor a refusal. Its schedules: {schedules}"
        unfinished = [task for task in (self.task, *self.helpers()) if not task.state.ended]
        return " ".join(f"{task.name}: {self.client.tasks.why(task.id)}" for task in unfinished)


class Runner:
    """Runs cases in a namespace of their own, with a worker that has the options of one row."""

    def __init__(self, worker: Row, url: str, root: Path, cleanup: ExitStack) -> None:
        self.options = worker
        self.url = url
        self.root = root
        self.cleanup = cleanup
        self.client: Client = cleanup.enter_context(coordq.connect(url))
        self.producer = Producer(self.client, url)
        self.file = root / "worker.py"
        self.file.write_text(WORKER_FILE)
        self.worker: WorkerProcess
        self.is_deploy_due = worker["deploy"]

    def run(self, cases: list[Case]) -> list[str]:
        """Returns all complaints."""
        trials = [Trial(case, self.producer, self.root) for case in cases]
        fillers = self._fill_queues()
        for trial in trials:
            if trial.case.is_enqueued_first and not trial.has_ended:
                trial.enqueue()
        self._start_worker()
        stuck = self._drive([trial for trial in trials if not trial.case.crashes_worker])
        for trial in trials:
            if trial.case.crashes_worker and not stuck:
                stuck = self._drive_crash(trial)
        if stuck:
            self.worker.signal(signal.SIGUSR1)  # its log then has the stacks of its children
            running = [task.name for task in self.client.tasks.list(state="running")]
            explained = [f"{trial.case}\n    It is stuck. {trial.explain()}" for trial in stuck]
            return [*explained, f"Running: {running}", f"Workers: {self.client.workers.list()}"]
        complaints = [
            f"{trial.case}\n    {complaint}"
            for trial in trials
            for complaint in oracle.complaints_about(trial)
        ]
        complaints += oracle.check_recycling(trials, self.options["max_tasks"])
        for filler in fillers:
            filler.cancel()
        return complaints + self._check_redis(trials)

    def _fill_queues(self) -> list[Any]:
        for queue in FULL_QUEUES:
            self.client.queues.set(queue, max_backlog=1)
        return [self.client.tasks.enqueue("echo", queue=one, delay="1d") for one in FULL_QUEUES]

    def _start_worker(self) -> None:
        settings = {option: self.options[option] for option in WORKER_OPTIONS}
        settings |= {"queues": QUEUE_SETTINGS[settings["queues"]], "targets": (str(self.file),)}
        settings["lease_s"] = 120  # no pause of the machine may cost a task its lease
        self.worker = WorkerProcess(self.root, self.url, self.client.namespace, **settings)
        self.cleanup.push(self.worker.start(ready=False))
        self.worker.wait_for(self.worker.ready_text)

    def _keep_worker_running(self) -> None:
        if not self.worker.running:  # after a burst or a deploy
            assert self.worker.wait() == 0
            assert self.options["burst"] or self.options["deploy"]
            self._start_worker()

    def _drive(self, trials: list[Trial]) -> list[Trial]:
        """Advances trials until all have ended. Returns those that are stuck."""
        deadline = time.monotonic() + PATIENCE_S
        while open_trials := [trial for trial in trials if not trial.has_ended]:
            active = [trial for trial in open_trials if trial.enqueued_at]
            waiting = [trial for trial in open_trials if not trial.enqueued_at]
            if time.monotonic() > deadline:
                return active
            for trial in waiting[: max(0, ACTIVE_MAX - len(active))]:
                trial.enqueue()
            self._deploy_once(active)
            self._keep_worker_running()
            for trial in active:
                trial.advance()
                if trial.has_ended:
                    deadline = time.monotonic() + PATIENCE_S
            time.sleep(POLL_S)
        return []

    def _drive_crash(self, trial: Trial) -> list[Trial]:
        """Runs a case alone, since a bystander may be blamed for the crashes of several."""
        # A worker waits longer and longer before it replaces a child, so each case gets a new one.
        self.worker.stop()
        self._start_worker()
        if not trial.enqueued_at:
            trial.enqueue()
        trial.resume()
        return self._drive([trial])

    def _deploy_once(self, active: list[Trial]) -> None:
        holding = [one for one in active if one.task and one.task.state == "running"]
        if self.is_deploy_due and holding:
            self.is_deploy_due = False
            if self.options["reload"]:
                self.file.write_text(f"{WORKER_FILE}\n# changed\n")
            else:
                self.worker.signal(signal.SIGTERM)

    def _check_redis(self, trials: list[Trial]) -> list[str]:
        """Deletes what a user has to delete, and returns complaints about what is left."""
        client = self.client

        def is_idle() -> bool:
            self._keep_worker_running()
            queues = client.queues.list()
            has_tasks = any(getattr(queue, state) for queue in queues for state in UNFINISHED)
            return not has_tasks and not client.flows.list(state="running")

        def is_clean() -> bool:
            self._keep_worker_running()
            return not oracle.leftover_keys(client)

        wait_until(is_idle, what="the end of all tasks")
        complaints = list(oracle.check_indexes(client))
        for trial in trials:
            complaints += [f"{trial.case}\n    {one}" for one in oracle.check_hooks(trial)]
        for flow in client.flows.list(limit=1000):
            client.flows.delete(flow.id)
        for schedule in client.schedules.list():
            client.schedules.delete(schedule.name)
        for trial in trials:
            trial.resume()
            client.plans.delete(trial.case.name)
            client.plans.delete(f"{trial.case.name}-work")
        client.dead_letters.purge(everything=True)
        with suppress(AssertionError):
            wait_until(is_clean, within=PATIENCE_S)
        complaints += oracle.leftover_keys(client)
        complaints += oracle.check_indexes(client)
        client.tasks.purge_results()
        with suppress(AssertionError):
            wait_until(lambda: is_clean() and not oracle.task_records(client), within=PATIENCE_S)
        kept = oracle.leftover_keys(client) + oracle.task_records(client)
        complaints += [f"After the purge of all results: {one}" for one in kept]
        return complaints + list(oracle.check_indexes(client))
