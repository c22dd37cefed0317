"""Whole explanations, with and without each of their optional parts."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest

from coordq.work.explain import sentences
from coordq.work.tasks.calls.queries import RetentionStatus, TaskDetails
from coordq.work.tasks.model import Task, TaskState
from coordq.work.tasks.queues.worker_info import AgentInfo, WorkerInfo, WorkerView
from tests.work.tasks.plain_records import QUEUE, SUMMARY, TASK, task_with

Facts = dict[str, Any]

ERROR = {"type": "E", "message": "No."}
HELD = "It is held, because the code of its worker does not match its journal. No."
REWIND = "You can also rewind it with `coordq retry T --from STEP`, or cancel it."
NO_WORKER = "No worker is alive. Start one with `coordq worker`."
CLEAN_UP = (
    "and it ends when a worker has replayed it for its clean-up steps. "
    "`coordq cancel --force T` ends it without them."
)


def details_of(task: Task, **facts: Any) -> TaskDetails:
    return replace(TaskDetails(task, QUEUE, None, None), **facts)


def explain(task: Task, *workers: WorkerView, **facts: Any) -> str:
    return sentences.explain_task(details_of(task, **facts), workers)


@pytest.mark.parametrize(
    ("facts", "details", "text"),
    [
        ({}, {}, f"{HELD} {REWIND}"),
        (
            {"error": ERROR | {"release": "v2"}},
            {},
            f"{HELD.replace('its worker', 'release v2')} {REWIND}",
        ),
        (
            {"due_in_ms": 0},
            {},
            f"{HELD} {REWIND} It is tried again in 0ms, because a replay raised an error.",
        ),
        ({}, {"total_left_ms": 0}, f"{HELD} {REWIND} Its total timeout passes in 0ms."),
        ({}, {"cleans_up": True}, f"Its total timeout has passed, {CLEAN_UP} {HELD}"),
        (
            {"cancel_requested": True},
            {"cleans_up": True, "total_left_ms": 2000},
            f"It was cancelled, {CLEAN_UP} {HELD} It ends without its clean-up in 2s.",
        ),
        ({"state": "ready"}, {}, f"{HELD} {REWIND} It is being tried again. {NO_WORKER}"),
    ],
)
def test_a_held_task_names_only_the_ways_out_that_it_has(
    facts: Facts, details: Facts, text: str
) -> None:
    """One that cleans up cannot be rewound any more."""
    held: Facts = {"state": "scheduled", "held": True, "error": ERROR}
    assert explain(task_with(**held | facts), **details) == text


@pytest.mark.parametrize(("amount", "others"), [(1, ""), (2, ", and for 1 more held task")])
def test_an_awaited_task_is_mentioned_while_it_is_held(amount: int, others: str) -> None:
    """It may have gone on between the two reads."""
    held = details_of(task_with(held=True, error=ERROR))
    assert sentences.explain_awaited_held_task(details_of(TASK), amount) == ""
    assert sentences.explain_awaited_held_task(held, amount) == (
        f" It waits, directly or not, for the held task T (send){others}. "
        f"About that task: {HELD} {REWIND}"
    )


@pytest.mark.parametrize(
    ("times", "reason", "ending"),
    [
        (0, "it slept", ""),
        (1, "", ""),
        (
            1,
            "it slept.",
            " It was claimed and put back once without using an attempt, because it slept.",
        ),
        (
            2,
            "it slept",
            (
                " It was claimed and put back 2 times in a row without using an attempt, "
                "most recently because it slept."
            ),
        ),
    ],
)
def test_put_backs_are_mentioned_with_their_reason(times: int, reason: str, ending: str) -> None:
    """Half of this sentence would only confuse."""
    assert explain(TASK, put_backs=times, put_back_reason=reason) == NO_WORKER + ending


@pytest.mark.parametrize(
    ("facts", "retention", "holders"),
    [
        ({"flow": "F"}, RetentionStatus(), "its flow F."),
        ({}, RetentionStatus(1, "P"), "task P, which spawned it or waited for it."),
        (
            {"flow": "F", "budget": 5},
            RetentionStatus(2, "P", purged=True),
            (
                "its flow F, and for task P and 1 more, which spawned it or waited for it, "
                "or used its budget. It was purged, and is deleted when it is no longer needed."
            ),
        ),
    ],
)
def test_only_an_ended_task_says_who_keeps_its_record(
    facts: Facts, retention: RetentionStatus, holders: str
) -> None:
    """People wonder why it has not expired. Its clean-up is over by then."""
    text = explain(task_with("succeeded", attempt=1, **facts), retention=retention, cleans_up=True)
    assert text == f"It succeeded at attempt 1. Its record is kept for {holders}"
    assert explain(task_with(**facts), retention=retention) == NO_WORKER


@pytest.mark.parametrize(
    ("facts", "advice"),
    [
        (
            {},
            (" Retry it with `coordq retry T`, or retry its whole flow: `coordq flow retry F`."),
        ),
        ({"error": ERROR | {"reason": "budget-exceeded"}}, ""),
        (
            {"superseded": True},
            " A later call with its unique key has superseded it, so it cannot be retried.",
        ),
        (
            {"ended_waiting": True},
            " It never started. If its flow has failed, run `coordq flow retry F`.",
        ),
    ],
)
def test_a_dead_letter_suggests_only_a_retry_that_can_work(facts: Facts, advice: str) -> None:
    """People copy the command."""
    task = replace(task_with("failed", flow="F", error=ERROR), **facts)
    assert explain(task) == (
        f"It is a dead letter ({task.reason or 'error'}) after attempt 0 and 0 crashes: E: No."
        f"{advice} Its record is kept for its flow F."
    )


@pytest.mark.parametrize(
    "facts",
    [
        {"attempt": 1},
        {"error": ERROR},
        {"attempt": 1, "error": ERROR | {"step": "ask#1"}},
        {"due_in_ms": 0},
    ],
)
def test_a_scheduled_task_has_not_always_failed_an_attempt(facts: Facts) -> None:
    """It may have snoozed, or retry only a step."""
    text = explain(task_with("scheduled", **facts))
    assert text == "It is scheduled: it becomes ready now, at the next claim."


@pytest.mark.parametrize(
    ("given", "known", "ending"),
    [
        ((), "other", " It gets its declared queue and options when a worker declares it."),
        ((), "send", ""),
        (("queue",), "other", ""),
        (None, "other", ""),
    ],
)
def test_another_queue_is_promised_only_if_a_declaration_can_bring_it(
    given: tuple[str, ...] | None, known: str, ending: str
) -> None:
    """Otherwise the user would wait in vain."""
    task = task_with(given_options=given)
    worker = WorkerView(
        "w", 0, {}, WorkerInfo(queues=["web"], agents=[AgentInfo("a", tasks=[known])])
    )
    assert (
        explain(task, worker)
        == f"No live worker serves queue 'mail': the 1 alive serve web.{ending}"
    )
    assert explain(task) == NO_WORKER


@pytest.mark.parametrize(
    ("route", "needs"),
    [("send@coder", "has the role 'coder'"), ("send@+gpu", "has all of the capabilities gpu")],
)
def test_only_the_requirements_that_a_task_has_are_named(route: str, needs: str) -> None:
    """They say which agent to start."""
    text = sentences.explain_unserved("mail", route, [])
    assert text == f"{NO_WORKER} Or let an agent that {needs} claim it."


@pytest.mark.parametrize(
    ("known", "left", "text"),
    [
        (0, 1, "another task to end"),
        (1, 2, "2 of 2 tasks to end: a (ready)"),
        (5, 5, f"5 of 5 tasks to end: {'a (ready), ' * 4}a (ready)"),
        (6, 6, f"6 of 6 tasks to end: {'a (ready), ' * 4}a (ready) and 1 more"),
    ],
)
def test_a_waiting_task_names_its_first_parents(known: int, left: int, text: str) -> None:
    """It may have thousands."""
    parents = [("a", "ready")] * known
    assert sentences.explain_waiting(TASK, parents, left=left, of=left) == f"It waits for {text}."


@pytest.mark.parametrize(
    ("wait", "until", "text"),
    [
        ({"kind": "tasks", "ids": ["A"]}, b"", "task A"),
        (
            {"kind": "tasks", "ids": ["A", "B"]},
            b"3000",
            "tasks A, B. The wait ends within 2s",
        ),
        ({"kind": "approval", "request": "R"}, b"0", "an approval: `coordq approve T --request R`"),
        (
            {"kind": "approval", "key": "pay", "occurrence": 2},
            b"0",
            "an approval of 'pay' (#2): `coordq approve T`",
        ),
        (
            {"kind": "time", "interrupted": "poll"},
            b"0",
            (
                "a time that has not come yet. Its work outside steps (poll) continues for ten "
                "seconds at most"
            ),
        ),
        ({}, b"0", "something that this version does not know"),
    ],
)
def test_a_suspended_task_says_what_it_waits_for(wait: Facts, until: bytes, text: str) -> None:
    """A wait without a timeout must not seem to end."""
    fields = {"wait": json.dumps(wait).encode(), "until": until}
    assert (
        sentences.explain_suspended(TASK, fields, now_ms=1000)
        == f"It is suspended and holds no slot. It has waited 1s for {text}."
    )


@pytest.mark.parametrize(
    ("state", "text"),
    [
        ("failed", "It failed: no reason was recorded. Its dead letter has been deleted."),
        ("cancelled", "It was cancelled: no reason was recorded. Its arguments have expired."),
        ("succeeded", "It succeeded at attempt 1. Its arguments and its result have expired."),
    ],
)
def test_an_expired_task_says_what_is_gone(state: str, text: str) -> None:
    """Only the history still knows it."""
    assert sentences.explain_expired(replace(SUMMARY, state=TaskState(state), attempt=1)) == text
