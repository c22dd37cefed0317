"""A generated handler that is edited and rolled back ends exactly as one of its versions would.

If a version does not fit, the task is held without any effect, and its own version finishes it.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import pytest

from coordq import Client
from coordq.work.handlers import run_control
from coordq.work.journal.model import SPAWN
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.replay.order.handler_order import HandlerOrder
from coordq.work.replay.run import DurableRun
from coordq.work.replay.scope import DurableCall
from coordq.work.replay.steps import steps
from coordq.work.replay.steps.step_results import load_result
from tests.waiting import wait_until
from tests.work.replay.deploys.edited_handlers import (
    NEW,
    Deployment,
    Effect,
    Program,
    agent,
    deployments,
)
from tests.work.worker.caching_worker import caching_worker, evict_at_random

pytestmark = pytest.mark.integration

BATCH = 100
"""So many programs run at once, since a replay waits for seconds before it misses a branch."""


def violations(client: Client, programs: Iterable[Program], cache_size: int = 0) -> list[str]:
    """Runs programs through their deploys, and then the held ones with their own versions."""
    deployments.clear()
    running = {}
    for program in programs:
        deployments[program.seed] = deployment = Deployment(program)
        name = "sync_program" if program.is_sync else "async_program"
        running[client.tasks.enqueue(name, {"seed": program.seed}).id] = deployment

    held = serve(client, running, cache_size)
    if held and not any(deployment.violations for deployment in running.values()):
        serve(client, held, cache_size)
    return [f"seed {seed}: {text}" for seed, one in deployments.items() for text in one.violations]


def serve(client: Client, running: dict[str, Deployment], cache_size: int) -> dict[str, Deployment]:
    """Runs a new worker until each task has ended or is held. Returns the held ones."""
    runs_before = {task_id: deployment.runs for task_id, deployment in running.items()}
    left = list(running)
    held = {}

    def is_at_rest(task_id: str) -> bool:
        deployment = running[task_id]
        has_run = deployment.runs > runs_before[task_id]
        task = client.tasks.get(task_id)
        if task.state == "succeeded":
            deployment.note_result(task.result)
        elif task.state.ended:
            deployment.violations.append(f"it ended with {task.error}")
        elif has_run and task.held and task.state == "scheduled":
            deployment.note_hold((task.error or {})["problem"], client)
            held[task_id] = deployment
        else:
            return False
        return True

    def is_over() -> bool:
        answer_approvals(client, running)
        while left and is_at_rest(left[-1]):
            left.pop()
        return not left or any(deployment.violations for deployment in running.values())

    with caching_worker(client, agent, size=cache_size, concurrency=BATCH, drain_timeout=0):
        wait_until(is_over, within=300, what="the programs")
    return held


def answer_approvals(client: Client, running: dict[str, Deployment]) -> None:
    """Answers the suspended tasks: all their requests for most of them, or else the first."""
    task_ids = {request.task_id for request in client.tasks.approvals()} & running.keys()
    suspended = [task_id for task_id in task_ids if client.tasks.get(task_id).state == "suspended"]
    if not suspended:
        return
    # No run starts in between, so Redis has to keep the second of two answers.
    client.queues.pause("default")
    for task_id in suspended:
        deployment = running[task_id]
        if client.tasks.get(task_id).state != "suspended":
            continue  # a sleep or a child has ended meanwhile
        requests = client.tasks.approvals(task_id)
        for request in requests if deployment.program.seed % 3 else requests[:1]:
            effect = Effect(*request.proposal)
            is_rejected = deployment.program.is_rejected(effect.site)
            answer: Any = client.tasks.reject if is_rejected else client.tasks.approve
            answer(task_id, request=request.id, note=effect.site)
            deployment.effects.append(effect)
    client.queues.resume("default")


@pytest.mark.parametrize(
    "amount", [24, pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(1800)])]
)
def test_an_edited_handler_ends_as_one_version_would(client: Client, amount: int) -> None:
    """Each level has other seeds, and has tasks that are held."""
    seeds = range(amount, 2 * amount)
    held_count = 0
    for first in range(0, amount, BATCH):
        assert violations(client, map(Program, seeds[first : first + BATCH])) == []
        held_count += sum(deployment.was_held for deployment in deployments.values())

    assert held_count > 0


@pytest.mark.long
@pytest.mark.parametrize("mode", ["on", "evicting"])
def test_edits_also_meet_journals_that_cached_runs_have_written(
    client: Client, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A deploy reaches such a task at its next replay."""
    if mode == "evicting":
        evict_at_random(monkeypatch)

    assert violations(client, map(Program, range(BATCH)), cache_size=BATCH) == []
    assert any(deployment.was_held for deployment in deployments.values())


# planted bugs


class PlantedBug(NamedTuple):
    """A wrong attribute, and the programs that have a chance to find it."""

    target: tuple[object, str, object]
    is_exposed: Callable[[Program], bool]


async def _do_nothing(*_: object) -> None:
    pass


def _answering(*, answer: bool) -> tuple[object, str, object]:
    async def patched(*_: object) -> bool:
        return answer

    return DurableRun, "patched", patched


def _changing(owner: type, name: str, change: Callable[..., Any]) -> tuple[object, str, object]:
    """A bug that changes what a method returns."""
    correct = getattr(owner, name)
    return owner, name, lambda self: change(self, correct(self))


def _without_position(run: DurableRun, body: bytes, **_: object) -> Any:
    return _replace_checkpoint(run, body)


_replace_checkpoint = DurableRun.replace_checkpoint


async def _check_all_but_spawns(run: DurableRun, call: DurableCall) -> None:
    if call.kind != SPAWN:
        await _before_new_call(run, call)


_before_new_call = DurableRun.before_new_call


def _drops(program: Program, *kinds: str) -> bool:
    """Returns whether the new version lacks a call, which is of one of these kinds."""
    return program.edit_kind in {"remove", "rename"} and program.edit.blocks[0][0].kind in kinds


PLANTED_BUGS = {
    "no check at the return": PlantedBug(
        (run_control, "check_replay", _do_nothing),
        lambda program: _drops(program, "approval") and program.sections[-1][-1] is program.edit,
    ),
    "no check before a new call": PlantedBug(
        (DurableRun, "before_new_call", _do_nothing),
        lambda program: program.edit_kind in {"insert", "rename"},
    ),
    "no check before a new spawn": PlantedBug(
        (DurableRun, "before_new_call", _check_all_but_spawns),
        lambda program: (
            program.edit_kind == "insert" and program.edit.blocks[NEW][0].kind == "child"
        ),
    ),
    "kept answers are ignored": PlantedBug(
        _changing(
            HandlerOrder,
            "_read_expected",
            lambda self, entries: [
                one for one in entries if one.number <= self._run.journal.length
            ],
        ),
        lambda program: _drops(program, "approval") and program.edit_is_in_branch,
    ),
    "types are not checked": PlantedBug(
        (steps, "load_result", lambda step, body, **_: load_result(step, body)),
        lambda program: program.edit_kind == "retype",
    ),
    "steps between retries are ignored": PlantedBug(
        _changing(
            ParsedJournal,
            "calls",
            lambda _, entries: [one for one in entries if one.status != "retrying"],
        ),
        lambda program: _drops(program, "retried"),
    ),
    "steps around stored ones are ignored": PlantedBug(
        _changing(
            ParsedJournal, "calls", lambda _, entries: [one for one in entries if not one.parent]
        ),
        lambda program: _drops(program, "nested"),
    ),
    "patched is always true": PlantedBug(
        _answering(answer=True), lambda program: program.edit_kind == "patch"
    ),
    "patched is always false": PlantedBug(
        _answering(answer=False), lambda program: program.edit_kind == "patch"
    ),
    "a replayed checkpoint covers later entries": PlantedBug(
        (DurableRun, "replace_checkpoint", _without_position),
        lambda program: program.has_checkpoints and program.edit_kind == "remove",
    ),
    "a checkpoint frees nothing": PlantedBug(
        (DurableRun, "skipped_until", lambda _: 0), lambda program: program.has_checkpoints
    ),
}


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("name", PLANTED_BUGS)
def test_a_planted_bug_is_caught(
    client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the test above would prove nothing."""
    bug = PLANTED_BUGS[name]
    monkeypatch.setattr(*bug.target)
    # Without threads, since an impatient replay would hold those with or without a bug.
    programs = (one for one in map(Program, itertools.count()) if not one.is_sync)
    exposed = filter(bug.is_exposed, programs)

    assert any(violations(client, itertools.islice(exposed, 10)) for _ in range(30))
