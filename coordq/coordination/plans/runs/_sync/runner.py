# Generated from ../runner.py by scripts/generate_sync_client.py: do not edit.
"""Starts and reads the tasks of a plan's items; see lua/plan_runs/lib/plan_runs.lua."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from uuid import uuid4

from coordq.base import clock
from coordq.base.ids import is_id, new_id, shard_of
from coordq.base.untrusted_data import read_each, read_ms
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.runs._sync.parent import ItemParent
from coordq.coordination.plans.runs.model import CLAIM_TASK, ENDED_STATUSES, ItemRun, ItemStart
from coordq.coordination.plans.shared_values import item_not_found
from coordq.engine import keys
from coordq.engine.call import PAGE, Call, chunks
from coordq.engine.codes import FLAG
from coordq.engine.sync_engine import Engine
from coordq.errors import (
    Conflict,
    InvalidOption,
    NotFound,
    TaskNotFound,
)
from coordq.fleet.agents._sync.track_record_cache import find_agents
from coordq.fleet.agents.calls import get_agents
from coordq.fleet.agents.directory import Directory
from coordq.fleet.agents.track_record import AgentResolver
from coordq.work.claims._sync.claim_next import with_inputs
from coordq.work.claims.model import HeldClaim
from coordq.work.limits.model import check_units
from coordq.work.tasks._sync import operations
from coordq.work.tasks.calls import enqueue
from coordq.work.tasks.calls.cancel import cancel_first_page
from coordq.work.tasks.calls.claim import claim_one
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest
from coordq.work.tasks.calls.heartbeat import reclaim_expired
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.key_templates import fill_keys
from coordq.work.tasks.options import template_of_call, with_current_tenant
from coordq.work.tasks.payload import dump_args
from coordq.work.tasks.progress import Progress, parse_progress
from coordq.work.tasks.record import StatusWord, status_words
from coordq.work.tasks.spec import TaskSpec

READ_MAX: Final = 100
AGENTS_CACHED: Final = 10_000
_STATUS_BY_LETTER: Final = {
    **dict.fromkeys("wdq", "queued"),
    "r": "running",
    "p": "blocked",
    "s": "done",
    "f": "failed",
    "c": "cancelled",
}
"""By the letter of a task's state."""


class ItemRuns:
    """The operations on the runs of one plan. All of them are on the plan's shard."""

    def __init__(self, engine: Engine, plan: str, shard: int) -> None:
        self._engine = engine
        self.plan = plan
        self.shard = shard
        self.root = keys.root(engine.namespace, shard)
        self._agents: dict[tuple[str, str, str], str] = {}
        """By claimant, name and id, the agent of a task that runs in a worker."""

    def task_request(
        self, name: str, args: Mapping[str, Any] | None, options: Mapping[str, Any]
    ) -> TaskRequest:
        """Builds the request for the task of an item. Raises InvalidInput."""
        for option in ("id", "unique", "on_full"):
            value = options.get(option)
            is_refused = (value == "shed") if option == "on_full" else (value is not None)
            if is_refused:
                raise InvalidOption(
                    f"The task of an item cannot have {option}={value!r}: leave it out.",
                    option=option,
                )
        if name != CLAIM_TASK:
            options = with_current_tenant(options)
        template = template_of_call(name, fill_keys(name, args, options))
        template = replace(template, spec_line=f"{template.line_with_trace()} P={self.plan}")
        return TaskRequest(new_id(self.shard), template, dump_args(name, args))

    def start_task(self, start: ItemStart, request: TaskRequest) -> EnqueueResult:
        """Enqueues a task unless the item has a run. Raises what enqueueing raises."""
        is_claim = request.template.spec.name == CLAIM_TASK  # it must outlive its first claimant
        parent = None if is_claim else ItemParent.find(self._engine, self.shard)
        if parent is not None:
            parent.check_budgets(start.item)
            template = parent.for_child(request.template)
            task_id = self._new_child_id(parent, start)
            parent.announce(start.item, task_id)
            request = request._replace(id=task_id, template=template)
        request = request._replace(template=request.template.for_plan_run(self.plan, request.id))
        make_call = partial(self.start_task_call, start, parent=parent)
        result = operations.enqueue(self._engine, request, make_call)
        if parent is not None:
            parent.keep_budgets()
        return result

    def _new_child_id(self, parent: ItemParent, start: ItemStart) -> str:
        """Returns the same id when a start is repeated because Redis has refused or lost it.

        So no second child is announced, and the task keeps its idempotency key.
        """
        key = plan_keys.plan_runs(self.root, self.plan)
        if self._engine.execute(self.shard, "HEXISTS", key, f"detached:{start.item}"):
            return new_id(self.shard)  # the detached run may have expired, but has used its key
        return parent.new_child_id(f"{self.plan} {start}")

    def start_task_call(
        self,
        start: ItemStart,
        request: TaskRequest,
        on_full: str | None = None,
        parent: ItemParent | None = None,
    ) -> Call[EnqueueResult]:
        """The call of `start_task`, which a full queue makes it repeat."""
        template = request.template
        entry = f"{request.id} task {template.spec.name} {template.spec.estimate_ms}"
        inner = enqueue.enqueue(request, on_full=on_full)
        if parent is None:
            inner = replace(inner, args=("", *inner.args))
        else:
            inner = parent.with_spawn_request(inner, start.item, request.id)

        def read(reply: Any) -> EnqueueResult:
            if reply[0] == b"no-plan":
                raise self._deleted()
            if reply[0] == b"no-item":
                raise item_not_found(start.item)
            if reply[0] == b"started":
                run_id = reply[1].decode(errors="replace")
                return EnqueueResult(run_id, created=run_id == request.id)
            return inner.read(reply)

        args = (self.plan, start.item, start.replaces, f"{entry} {start.incarnation}", *inner.args)
        return Call("plan_runs/start_task", self.shard, args, read)

    def _deleted(self) -> NotFound:
        message = f"Plan {self.plan!r} was deleted: open it anew."
        return NotFound(message, code="plan-not-found", name=self.plan)

    def tenant(self) -> str:
        """Returns the tenant of the task that has run the plan, or "" if there is none."""
        key = plan_keys.plan(self.root, self.plan)
        terms = self._engine.execute(self.shard, "HGET", key, "terms")
        _, _, tenant = str(terms or b"", errors="replace").partition(" ")
        return tenant

    def check_may_drive(self, tenant: str, *, has_budget: bool, task_id: str = "") -> str:
        """Returns the plan's last driver, or "". Raises Conflict if no other may follow it."""
        key = plan_keys.plan(self.root, self.plan)
        stored = self._engine.execute(self.shard, "HMGET", key, "driver", "terms")
        driver, terms = (str(text or b"", errors="replace") for text in stored)
        if not is_id(driver) or driver == task_id:
            return driver
        had_budget, _, earlier_tenant = terms.partition(" ")
        if tenant != earlier_tenant:
            raise Conflict(
                f"Plan {self.plan!r} was run for another tenant, whose results its items have. Run "
                "it for the same tenant, or make a plan with another name."
            )
        with suppress(TaskNotFound):
            if not (self._engine.run(get_task(driver))).task.state.ended:
                raise self._driven_by(driver)
        if had_budget == "1" and not has_budget:
            raise Conflict(
                f"Plan {self.plan!r} was run under a budget, which a new run does not inherit. "
                f"Give it a budget, or go on with `coordq retry {driver}`.",
                id=driver,
            )
        return driver

    def _driven_by(self, driver: str) -> Conflict:
        return Conflict(
            f"Plan {self.plan!r} is being run by task {driver}. Wait for that task, or cancel it.",
            id=driver,
        )

    def become_driver(self, task_id: str, spec: TaskSpec) -> None:
        """Makes a task the only one that runs the plan. Raises Conflict."""
        has_budget = bool(spec.budget_owners(task_id))
        earlier = self.check_may_drive(spec.tenant, has_budget=has_budget, task_id=task_id)
        terms = f"{has_budget:d} {spec.tenant}"
        self._engine.run(self.drive_call(task_id, replaces=earlier, terms=terms))

    def count_changes(self, driver: str, *, wake_after: str = "") -> str:
        """Returns a count. If it is still `wake_after`, the next change wakes the driver."""
        return self._engine.run(self.drive_call(driver, wake_after=wake_after))

    def drive_call(
        self, task_id: str, *, replaces: str = "", wake_after: str = "", terms: str = ""
    ) -> Call[str]:
        """The call of `become_driver` and `count_changes`."""

        def read(reply: list[bytes]) -> str:
            if not reply:
                raise self._deleted()
            driver, changes = (part.decode(errors="replace") for part in reply)
            if driver != task_id:
                raise self._driven_by(driver)
            return changes

        args = (self.plan, task_id, replaces, wake_after, terms)
        return Call("plan_runs/drive", self.shard, args, read)

    def claim(self, run: ItemRun, me: str, lease_ms: int) -> HeldClaim | None:
        """Claims the task of a run; None if it is not ready. It needs no worker or supervisor.

        Raises Conflict if a limit has no room for it.
        """
        if not run.is_free:
            self.requeue_due()
        nonce = uuid4().hex
        call = claim_one(run.id, claimant=f"{me}:{nonce}", nonce=nonce, lease_ms=lease_ms)
        try:
            claim = self._engine.run(call)
        except (Conflict, TaskNotFound) as error:
            if "limit" in error.facts:
                raise
            return None
        return HeldClaim(with_inputs(self._engine, claim), me, lease_ms)

    def requeue_due(self) -> None:
        """Makes the tasks ready whose lease has expired, or whose retry is due."""
        self._engine.run(reclaim_expired(self.shard))
        self._engine.run(promote_due(self.shard))

    def detach(self, item: str) -> bool:
        """Forgets the run of an item, also one that cannot be read. Returns whether it had one."""
        words = ("HGET", plan_keys.plan_runs(self.root, self.plan), f"item:{item}")
        entry: bytes | None = self._engine.execute(self.shard, *words)
        if entry is not None:
            self._engine.run(self.detach_call(item, entry[:22]))
        return entry is not None

    def is_lost(self, item: str) -> bool:
        """Returns whether Redis knows nothing of the run that an item names."""
        key = plan_keys.plan_runs(self.root, self.plan)
        words = ("HMGET", key, f"item:{item}", f"detached:{item}")
        return not any(self._engine.execute(self.shard, *words))

    def detach_call(self, item: str, run_id: str | bytes, *, removed: bool = False) -> Call[int]:
        """Forgets the run of an item, unless another run has replaced it.

        Args:
            removed: Whether the item was removed from the plan.
        """
        args = (self.plan, item, run_id, "1" if removed else "")
        return Call("plan_runs/detach", self.shard, args, int)

    def forget(self, run: ItemRun) -> None:
        """Forgets the run of an item that was removed."""
        self.cancel_claim(run)
        self._engine.run(self.detach_call(run.item, run.id, removed=True))

    def cancel_claim(self, run: ItemRun) -> None:
        """Cancels a run if it stands for a claim: without its item, nobody would end it."""
        if run.is_claim and run.status not in ENDED_STATUSES:
            with suppress(TaskNotFound):
                reason = f"item {run.item} of plan {self.plan} was removed or detached"
                self._engine.run(cancel_first_page(run.id, reason=reason))

    def started_after(self, cursor: float) -> tuple[list[str], float]:
        """Returns the items that were started after a cursor (0: all), and the next cursor."""
        key = plan_keys.plan_starts(self.root, self.plan)
        items = []
        while True:
            words = ("ZRANGEBYSCORE", key, f"({cursor!r}", "+inf", "WITHSCORES", "LIMIT", 0, PAGE)
            flat: list[bytes] = self._engine.execute(self.shard, *words)
            items += [item.decode(errors="replace") for item in flat[::2]]
            cursor = float(flat[-1]) if flat else cursor
            if len(flat) < 2 * PAGE:
                return items, cursor

    def claim_refresh(self, length_ms: int) -> bool:
        """Returns whether no other replica has followed the runs within the last `length_ms`."""
        key = plan_keys.plan_refreshed(self.root, self.plan)
        return bool(self._engine.execute(self.shard, "SET", key, 1, "NX", "PX", length_ms))

    def get_call(self, items: Sequence[str]) -> Call[list[ItemRun]]:
        """Reads the runs of up to 100 items. Those that cannot be read are logged and left out."""
        return Call(
            "plan_runs/get",
            self.shard,
            (self.plan, *items),
            lambda reply: read_each("run of item", self._read_run, reply),
        )

    def get(self, items: Sequence[str]) -> dict[str, ItemRun]:
        """Reads the runs of items; an item without one is left out."""
        runs: dict[str, ItemRun] = {}
        for page in chunks(items, READ_MAX):
            for run in self._engine.run(self.get_call(page)):
                runs[run.item] = run
        return runs | self._with_agents(runs)

    def _with_agents(self, runs: Mapping[str, ItemRun]) -> dict[str, ItemRun]:
        """Returns the runs that a process of a worker has claimed, with the name of the agent."""
        resolved = {}
        resolver = None
        for item, run in runs.items():
            if not run.worker or "/" not in run.worker:
                continue
            key = run.worker, run.name, run.id
            if not (agent := self._agents.get(key)):
                if resolver is None:
                    directory = Directory()
                    resolver = AgentResolver(directory)
                    directory.apply(self._engine.run(get_agents()), clock.monotonic())
                if len(self._agents) >= AGENTS_CACHED:
                    self._agents.clear()
                (agent,) = find_agents(self._engine, resolver, [key])
                self._agents[key] = agent
            resolved[item] = replace(run, worker=agent or None)
        return resolved

    def _read_run(self, item: bytes, *row: bytes) -> ItemRun:
        entry, outcome, record, reported, due, cost = row
        run_id, kind, name, estimate_ms, incarnation = entry.decode().split(" ")
        if kind != "task" or not is_id(run_id) or shard_of(run_id) != self.shard:
            raise ValueError("it names no task of the plan's shard")
        run = ItemRun(item.decode(), run_id, name, read_ms(estimate_ms), "", incarnation)
        if cost:
            run = replace(run, cost=check_units("cost", float(cost)))
        if record:
            run = replace(run, due_ms=read_ms(int(float(due or 0))))
            return _with_record(run, record, parse_progress(reported))
        # without an outcome it was deleted before it ended
        letter, worker = (outcome.decode() or "c -").split(" ")
        status = _STATUS_BY_LETTER[letter]
        return replace(run, status=status, has_record=False, worker=_worker_name(worker) or None)


def _worker_name(claimant: str) -> str:
    """The claimant of a record; "" for none."""
    return "" if claimant == "-" else claimant


def _with_record(run: ItemRun, record: bytes, progress: Progress | None) -> ItemRun:
    """Adds what the first line of a task's record says."""
    words = status_words(record)
    state_letter = words[StatusWord.STATE_AND_VERSION][0]
    status = _STATUS_BY_LETTER[state_letter]
    if status == "running" and progress and progress.blockers:
        status = "blocked"
    since_ms = 0
    worker = flags = ""
    if len(words) > 1:  # the record of a new task has only the first word
        since_ms = read_ms(words[StatusWord.SINCE_MS])
        worker = _worker_name(words[StatusWord.WORKER])
        flags = words[-1]
    is_known = worker or (status == "queued" and since_ms)
    return replace(
        run,
        status=status,
        since_ms=since_ms,
        worker=worker if is_known else None,
        progress=progress,
        was_cancelled_with_parent=FLAG.CANCELLED_WITH_PARENT in flags,
    )
