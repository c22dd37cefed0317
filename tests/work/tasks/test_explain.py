"""`coordq why`: one sentence for each cause that keeps a task from running."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from coordq.base.durations import format_duration
from coordq.work.explain.sentences import (
    explain_kept_key,
    explain_place,
    explain_step_retries,
    explain_task,
)
from coordq.work.journal.model import StepRecord
from coordq.work.limits.calls import LimitView, LimitWait, OrderedPlace
from coordq.work.limits.model import UNIQUE_KEY_LIMIT, Limit
from coordq.work.tasks.calls.queries import RetentionStatus
from coordq.work.tasks.calls.read_only import ReadOnlyMode
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.builtin_names import VERDICT
from tests.work.shard_client import ShardClient, error_body

AGENT = {"name": "a", "role": "reader", "capabilities": ["http"], "tasks": ["job"]}


def register_worker(shard: ShardClient, name: str = "w1", **info: Any) -> None:
    """Send the heartbeat of a worker."""
    said = {"queues": ["default"], "slots": 4, "running": 0, "state": "running", "agents": [AGENT]}
    shard.heartbeat(worker=name, info=json.dumps(said | info).encode())


def explain(shard: ShardClient, task_id: str) -> str:
    """The sentence for a task."""
    return explain_task(shard.details(task_id), shard.stats().workers)


# -- ready -------------------------------------------------------------------------------------


def test_its_queue_is_paused(shard: ShardClient) -> None:
    """The sentence has the command that helps."""
    task_id = shard.enqueue()
    register_worker(shard)
    shard.set_queue_options(paused=True)

    assert explain(shard, task_id) == (
        "Queue 'default' is paused. Resume it with `coordq queue resume default`."
    )


def test_no_worker_is_alive(shard: ShardClient) -> None:
    """No other cause is as common."""
    assert "No worker is alive" in explain(shard, shard.enqueue())


def test_no_worker_serves_its_queue(shard: ShardClient) -> None:
    """The sentence names the served queues."""
    register_worker(shard, queues=["mail", "default2"])

    sentence = explain(shard, shard.enqueue())

    assert "No live worker serves queue 'default'" in sentence
    assert "default2, mail" in sentence


def test_no_worker_knows_its_name(shard: ShardClient) -> None:
    """The sentence lists the known names."""
    register_worker(shard)

    sentence = explain(shard, shard.enqueue("jobb"))

    assert "knows a task named 'jobb'" in sentence
    assert sentence.endswith("they know job.")


@pytest.mark.parametrize("name", ["jobb", "shop.tasks.job"])
def test_a_similar_name_is_suggested(shard: ShardClient, name: str) -> None:
    """The list of known names is cut, and Celery's names begin with their module."""
    register_worker(shard)

    assert "did you mean 'job'?" in explain(shard, shard.enqueue(name))


def test_no_worker_has_loaded_its_code(shard: ShardClient) -> None:
    """The queue is not at fault then, and only the worker's log has the cause."""
    shard.heartbeat(worker="new", info=b'{"queues": []}')

    assert "loading their code" in explain(shard, shard.enqueue())


@pytest.mark.parametrize("task", ["coordq.expand", "coordq.synthesize"])
def test_every_worker_can_run_coordqs_own_tasks(shard: ShardClient, task: str) -> None:
    """No agent has them, so they are in no list of known names."""
    register_worker(shard)

    sentence = explain(shard, shard.enqueue(task))

    assert sentence.startswith("It waits its turn: it is the next, ")


def test_no_agent_meets_its_requirements(shard: ShardClient) -> None:
    """Role, capabilities, or both."""
    register_worker(shard)

    sentence = explain(shard, shard.enqueue(role="writer", capabilities=("gpu",)))

    assert "has the role 'writer' and has all of the capabilities gpu" in sentence


def test_matching_workers_are_draining(shard: ShardClient) -> None:
    """They take no new tasks."""
    register_worker(shard, state="draining")

    assert "draining" in explain(shard, shard.enqueue())


def test_it_is_next(shard: ShardClient) -> None:
    """The sentence says how busy the matching workers are."""
    register_worker(shard, running=4)

    sentence = explain(shard, shard.enqueue())

    assert "it is the next, " in sentence
    assert "4 of 4 slots of the 1 workers that can do it are busy" in sentence


def test_it_waits_its_turn(shard: ShardClient) -> None:
    """Other tasks are before it."""
    register_worker(shard)
    for _ in range(3):
        shard.enqueue()

    sentence = explain(shard, shard.enqueue())

    assert "3 tasks are before it, 4 are ready in 'default'" in sentence


def test_only_matching_workers_are_counted(shard: ShardClient) -> None:
    """One of the two has another role."""
    register_worker(shard, "w1")
    register_worker(shard, "w2", agents=[{**AGENT, "role": "writer"}])

    assert "of the 1 workers" in explain(
        shard, shard.enqueue(role="reader", capabilities=("http",))
    )


# -- scheduled ---------------------------------------------------------------------------------


def test_it_is_scheduled(shard: ShardClient) -> None:
    """The sentence says for when."""
    seen = shard.details(shard.enqueue(delay=90.5))
    left = seen.task.due_in_ms or 0

    assert 0 < left <= 90_500
    assert (
        explain_task(seen, []) == f"It is scheduled: it becomes ready in {format_duration(left)}."
    )


def test_it_is_due(shard: ShardClient) -> None:
    """Nobody has claimed anything since."""
    task_id = shard.enqueue(delay=60)
    shard.make_due(task_id)

    assert explain(shard, task_id).endswith("it becomes ready now, at the next claim.")


def test_it_is_tried_again(shard: ShardClient) -> None:
    """The sentence has the last error."""
    task_id = shard.enqueue(max_attempts=5)
    shard.finish_one(shard.claim_only(), "retry", error_body(message="flaky"), delay_ms=30_000)

    sentence = explain(shard, task_id)

    assert sentence.startswith("Attempt 1 of 5 failed (Boom: flaky); it is tried again in ")


# -- running -----------------------------------------------------------------------------------


def test_it_is_running(shard: ShardClient) -> None:
    """The sentence has the worker and the remaining lease."""
    task_id = shard.enqueue()
    shard.claim_only()

    assert explain(shard, task_id).startswith("It is running on w1/1, attempt 1; lease: ")


@pytest.mark.parametrize("stalled", ["w1", "w2"])
def test_its_worker_is_stalled(shard: ShardClient, stalled: str) -> None:
    """The parent renews the lease, so the task would look healthy. Other workers do not count."""
    task_id = shard.enqueue()
    shard.claim_only()
    register_worker(shard, stalled, state="stalled")

    assert ("dump-stacks" in explain(shard, task_id)) == (stalled == "w1")


def test_it_was_asked_to_stop(shard: ShardClient) -> None:
    """But it still runs."""
    task_id = shard.enqueue()
    shard.claim_only()
    shard.cancel(task_id)

    assert explain(shard, task_id).endswith("It was asked to stop.")


def test_its_lease_has_expired(shard: ShardClient) -> None:
    """It becomes ready when somebody reclaims it."""
    task_id = shard.enqueue()
    shard.expire_leases(shard.claim_only(), ago_ms=2000)

    seen = shard.details(task_id)
    left = seen.task.lease_left_ms or 0

    assert left <= -2000
    assert explain_task(seen, []).startswith(
        f"The lease of w1/1 expired {format_duration(-left)} ago"
    )


def test_its_lease_is_gone(shard: ShardClient) -> None:
    """Somebody deleted it by hand."""
    task_id = shard.enqueue()
    shard.execute("ZREM", shard.key("lease"), shard.claim_only().key)

    assert "has no lease" in explain(shard, task_id)
    shard.audit_at_end = False


# -- ended -------------------------------------------------------------------------------------


def test_it_has_succeeded(shard: ShardClient) -> None:
    """The sentence has the attempt."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only())

    assert explain(shard, task_id) == "It succeeded at attempt 1."


def test_a_dead_letter_has_crashed_once(shard: ShardClient) -> None:
    """The sentence counts in the singular."""
    task_id = shard.enqueue()
    shard.release(shard.claim_only(), reason="crash")
    shard.finish_one(shard.claim_only(), "failed", error_body("rejected"))

    assert " and 1 crash: " in explain(shard, task_id)


@pytest.mark.parametrize("reason", ["rejected", "poison", "expired"])
def test_it_is_a_dead_letter(shard: ShardClient, reason: str) -> None:
    """The sentence has the reason, and how to retry it."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed", error_body(reason))

    sentence = explain(shard, task_id)

    assert sentence.startswith(f"It is a dead letter ({reason}) after attempt 1 and 0 crashes")
    assert f"coordq retry {task_id}" in sentence


def test_it_was_cancelled(shard: ShardClient) -> None:
    """The sentence has the reason."""
    task_id = shard.enqueue()
    shard.cancel(task_id, "not needed")

    assert explain(shard, task_id) == "It was cancelled: not needed."


# -- other cases -------------------------------------------------------------------------------


def test_invalid_info_of_workers_is_ignored(shard: ShardClient) -> None:
    """Another program may have written it."""
    for n, info in enumerate(({}, {"agents": 7}, {"queues": ["default"], "agents": [{}]})):
        shard.heartbeat(worker=f"w{n}", info=json.dumps(info).encode())

    assert "knows a task named 'job': they know none" in explain(shard, shard.enqueue())


def test_every_sentence_is_one_line(shard: ShardClient) -> None:
    """The command line prints it unchanged."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed", error_body(message="line one\nline two"))

    assert "\n" not in explain(shard, task_id)


# -- tenants -----------------------------------------------------------------------------------


def test_its_tenant_waits_for_its_turn(shard: ShardClient) -> None:
    """The sentence has its share, the tenants before it, and how many tasks start first."""
    register_worker(shard)
    for _ in range(9):
        shard.enqueue(tenant="megacorp")
    for _ in range(3):
        last = shard.enqueue(tenant="bakery")

    sentence = explain(shard, last)

    assert "2 tasks are before it" in sentence
    assert (
        "Tenant 'bakery' has 50% of the turns (weight 1), with 1 of 2 tenants before it; about 5 "
        "tasks start first."
    ) in sentence


def test_its_tenant_is_alone(shard: ShardClient) -> None:
    """No share is mentioned."""
    register_worker(shard)

    assert explain(shard, shard.enqueue(tenant="bakery")).endswith(
        "'bakery' is the only tenant that waits there."
    )


def test_workers_in_the_same_state_are_named_together(shard: ShardClient) -> None:
    """The answer must stay short in a large fleet, and survive damaged records of agents."""
    for name in ("w1", "w2"):
        register_worker(shard, name, state="draining", agents=[7, {"tasks": 7}, AGENT])
    assert "w1, w2 are draining" in explain(shard, shard.enqueue())


def test_a_task_far_back_has_no_position(shard: ShardClient) -> None:
    """Its exact place is not known, and a made-up number would mislead."""
    register_worker(shard)
    shard.enqueue(tenant="megacorp")
    seen = shard.details(shard.enqueue(tenant="bakery"))

    sentence = explain_task(
        replace(seen, task=replace(seen.task, position=None)), shard.stats().workers
    )

    assert "many tasks are before it" in sentence
    assert sentence.endswith("tenants before it.")


@pytest.mark.parametrize(
    ("state", "error", "words"),
    [
        ("scheduled", None, "It is scheduled: it becomes ready now"),
        ("scheduled", {"rerouted_to": "v2", "fence": 0}, "A worker could not read its arguments"),
        ("scheduled", {"rerouted_to": "v2", "fence": 9}, "Attempt 1"),
        ("scheduled", {"fence": 0}, "Attempt 1"),
        ("failed", {"versions_tried": 2}, "(versions of the code tried: 2)"),
    ],
)
def test_only_the_error_of_the_last_run_says_that_its_arguments_were_unreadable(
    shard: ShardClient, state: str, error: dict[str, Any] | None, words: str
) -> None:
    """An error left from an earlier run would send the user after the wrong cause."""
    seen = shard.details(shard.enqueue())
    task = replace(seen.task, state=TaskState(state), attempt=1, error=error)
    assert words in explain_task(replace(seen, task=task), [])


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"permits_kept_ms": 0}, "for a moment;"),
        ({"permits_kept_ms": 5000}, "for another 5s;"),
    ],
)
def test_it_keeps_the_permits_of_a_lost_run(
    shard: ShardClient, changes: dict[str, Any], words: str
) -> None:
    """Otherwise a limit would seem to be used up by a task that is not running."""
    assert words in explain_task(replace(shard.details(shard.enqueue()), **changes), [])


def test_a_dead_letter_of_which_only_the_outcome_is_kept_cannot_be_retried(
    shard: ShardClient,
) -> None:
    """Advice to retry it would lead only to a refusal."""
    task_id = shard.enqueue()
    shard.finish_one(shard.claim_only(), "failed", error_body())
    kept = RetentionStatus(holders=3, first_holder="abc", outcome_only=True)

    sentence = explain_task(replace(shard.details(task_id), retention=kept), [])

    assert "kept for task abc and 2 more" in sentence
    assert "coordq retry" not in sentence


@pytest.mark.parametrize(
    ("reason", "no_majority", "words"),
    [
        ("", False, "its leader, s1, has stopped all new work."),
        ("etcd is away", True, "while etcd is away."),
    ],
)
def test_the_fleet_has_made_itself_read_only(
    shard: ShardClient, reason: str, words: str, *, no_majority: bool
) -> None:
    """No operator has done it, so nobody knows the cause unless the answer names it."""
    mode = ReadOnlyMode(
        by_operator=False, who="s1", since_ms=0, reason=reason, no_majority=no_majority
    )
    assert words in explain_task(shard.details(shard.enqueue()), [], stopped=mode)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"limit": None}, "which was removed"),
        ({"limiter": f"{UNIQUE_KEY_LIMIT}:key"}, "has the same unique key"),
        ({"spent": 50.0}, "the quota is spent, and its next period begins in 5s"),
        ({"spent": 49.0}, "it may start in about 5s"),
        (
            {"limit": Limit("api", concurrency=1), "next_start_ms": 0},
            "it may start at the next claim",
        ),
    ],
)
def test_a_limit_says_when_it_lets_the_task_start(
    shard: ShardClient, changes: dict[str, Any], words: str
) -> None:
    """A spent quota, a rate and a unique key mean very different waits."""
    register_worker(shard)
    limit = Limit("api", quota=(50, 86_400))
    view = LimitView(
        "api",
        limit,
        is_exact=True,
        paused_ms=0,
        running=0,
        spent=0,
        waiting=1,
        tokens=None,
        next_start_ms=5000,
    )
    wait = LimitWait(0, replace(view, **changes))

    assert words in explain_task(
        replace(shard.details(shard.enqueue()), limit_wait=wait), shard.stats().workers
    )


def test_an_ordered_key_counts_the_tasks_around() -> None:
    """One task can hold up all others of its key, so both sides need to see the line."""
    assert explain_kept_key(OrderedPlace("chat", 0, 0, "abc")) == ""
    assert explain_kept_key(OrderedPlace("chat", 0, 1, "abc")).endswith("1 task is behind it.")
    assert "behind task abc (job). About" in explain_place(
        OrderedPlace("chat", 1, 0, "abc"), "job", ""
    )


def test_only_the_step_that_failed_last_has_a_known_limit(shard: ShardClient) -> None:
    """The task's error has the limit of one step, which may be wrong for the others."""
    task = replace(shard.details(shard.enqueue()).task, error={"step": "ask#1", "max_attempts": 5})
    errors = ({"type": "E", "message": "no"},)
    steps = [
        StepRecord(key, 1, 2, 0, 0, None, status="retrying", errors=errors)
        for key in ("ask", "pay")
    ]

    sentence = explain_step_retries(task, steps)

    assert "'ask' is retrying: attempt 2 of 5 failed" in sentence
    assert "'pay' is retrying: attempt 2 failed" in sentence
    assert explain_step_retries(task, []) == ""


@pytest.mark.parametrize(
    ("name", "progress", "words"),
    [
        (VERDICT, {"message": "2 have signed."}, "It waits for judges. 2 have signed."),
        (VERDICT, None, "It is running on"),
        ("job", {"message": "halfway"}, "It is running on"),
    ],
)
def test_only_a_verdict_waits_for_judges(
    shard: ShardClient, name: str, progress: dict[str, Any] | None, words: str
) -> None:
    """The progress message of an ordinary task must not be read as a count of signatures."""
    seen = shard.details(shard.enqueue())
    task = replace(
        seen.task, state=TaskState.RUNNING, lease_left_ms=1000, name=name, progress=progress
    )
    assert explain_task(replace(seen, task=task), []).startswith(words)


def test_tenants_do_not_take_turns_in_every_queue(shard: ShardClient) -> None:
    """Where fairness is off, a small tenant may wait behind the whole backlog of a large one."""
    register_worker(shard)
    seen = shard.details(shard.enqueue(tenant="bakery"))
    in_order = replace(seen, queue=replace(seen.queue, fair=False))
    assert "Tenants do not take turns" in explain_task(in_order, shard.stats().workers)
