"""The parts of a context that outlive a run: checkpoints, keys of waits, and invalid calls."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import make_dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Any, NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.base.ids import new_id
from coordq.errors import (
    CoordqError,
    InvalidInput,
    PayloadTooLarge,
)
from coordq.work.handlers import run_control
from coordq.work.handlers.context import Context
from coordq.work.journal.saved_state import read_saved_state
from coordq.work.replay.checkpoints import dump_checkpoint
from coordq.work.replay.spawn_calls import value_digest
from coordq.work.tasks.control_exceptions import Suspended
from tests.claims import RecordingReporter, claim_of
from tests.raising import raises_code

JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner),
    max_leaves=20,
)


class NoBackend:
    """A backend that nothing may use."""

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"{name} was sent")


def context(**given: Any) -> Context:
    """The context of an async handler."""
    return Context(claim_of("n"), backend=NoBackend(), **given)


@pytest.mark.integration
@given(JSON)
def test_a_checkpoint_can_be_read_again(state: Any) -> None:
    """Any JSON can be saved."""
    assert read_saved_state({"state": dump_checkpoint("n", state)}).state == state


@pytest.mark.parametrize(
    "state", [float("nan"), {1: 2}, b"bytes", object(), "\ud800", iter([1]), {"deep": {3.5: 1}}]
)
def test_a_checkpoint_that_is_not_json_is_refused(state: Any) -> None:
    """Nothing is sent: a later run must get exactly what was saved."""
    with pytest.raises(InvalidInput, match="'n'"):
        dump_checkpoint("n", state)


def test_a_checkpoint_has_a_size_limit() -> None:
    """Like arguments and results."""
    with pytest.raises(PayloadTooLarge, match="Store the data elsewhere"):
        dump_checkpoint("n", "x" * 2**20)


def test_calls_without_a_key_are_numbered_by_kind() -> None:
    """The numbers are the same in every run, and do not depend on waits with a key."""
    ctx = context()
    calls = [("sleep", ""), ("wait_for", ""), ("sleep", "own"), ("sleep", "")]

    keys = [ctx._wait(method, key, timeout=1).key for method, key in calls]

    assert keys == ["time.1", "tasks.1", "own", "time.2"]


@pytest.mark.parametrize("timeout", [-1, float("nan"), "soon", True, 400 * 86_400])
def test_an_invalid_duration_is_refused(timeout: Any) -> None:
    """As in Snooze and Retry."""
    with raises_code("invalid-time"):
        context().sleep(timeout)  # type: ignore[unused-coroutine]


def test_a_timedelta_is_accepted() -> None:
    """By every method that waits."""
    assert Suspended("time", "k", timeout=timedelta(minutes=2)).timeout_s == 120


@pytest.mark.parametrize(
    "ask",
    [
        lambda ctx: ctx.wait_for("no id"),
        lambda ctx: ctx.wait_for([3]),
        lambda ctx: ctx.wait_for([None]),
        lambda ctx: ctx.wait_for(new_id(), key=3),
        lambda ctx: ctx.wait_approval("k" * 201),
        lambda ctx: ctx.wait_approval(7),
        lambda ctx: ctx.spawn("n", key=3),
        lambda ctx: ctx.spawn("n", after=["no id"]),
        lambda ctx: ctx.checkpoint(object()),
    ],
)
def test_invalid_calls_are_refused_in_the_handler(ask: Any) -> None:
    """Nothing is sent."""
    with pytest.raises(InvalidInput):
        ask(context())


def test_one_wait_names_at_most_10_000_tasks() -> None:
    """Redis reads the whole wait for each page of it."""
    with pytest.raises(InvalidInput, match="up to 10,000 tasks"):
        context().wait_for([new_id()] * 10_001)  # type: ignore[unused-coroutine]


@pytest.mark.parametrize("name", ["", "two words", None, "-x"])
def test_a_signal_needs_a_valid_name(name: Any) -> None:
    """It becomes a part of a key, and of command lines."""
    with raises_code("invalid-name"):
        context().wait_signal(name)  # type: ignore[unused-coroutine]


@pytest.mark.parametrize("ask", ["checkpoint", "wait_for", "wait_signal", "spawn", "sleep"])
def test_a_context_without_a_worker_raises_an_error(ask: str) -> None:
    """The handler was called by hand, or for a batch."""
    given = {"wait_for": new_id(), "sleep": 1}.get(ask, "name")

    with raises_code("no-durable-context", match="not available here"):
        getattr(Context(claim_of("n")), ask)(given)


@pytest.mark.parametrize(("key", "function"), [(7, int), ("", int), ("plan", "its result")])
def test_a_step_needs_a_key_and_a_function(key: Any, function: Any) -> None:
    """The usual mistake is to call the function."""
    with pytest.raises(InvalidInput, match="takes a key, a function and its arguments"):
        context().step(key, function).close()


def test_a_task_is_told_that_it_has_no_message() -> None:
    """It would otherwise fail with an AttributeError inside coordq."""
    with pytest.raises(CoordqError, match="only in a listener"):
        context().reply("yes").close()
    with pytest.raises(CoordqError, match="belongs to no session"):
        _ = context().session


def test_reports_go_nowhere_without_a_reporter_or_after_the_run() -> None:
    """A thread that outlives its run must not overwrite the progress of the next one."""
    reporter = RecordingReporter()
    ended = context(reporter=reporter)
    run_control.close(ended)

    for ctx in (context(), ended):
        ctx.progress(1, 2)
        ctx.log("late")

    assert reporter.reports == []


class TaggedNumber(NamedTuple):
    tags: set[int]
    number: int


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (make_dataclass("Order", ["b", "a"])({8, 0}, 1), {"a": 1, "b": [0, 8]}),
        (TaggedNumber({8, 0}, 1), [[0, 8], 1]),
        (OrderedDict(b=1, a=2), {"a": 2, "b": 1}),
        (StrEnum("Size", ["large"])["large"], "large"),  # type: ignore[index,unused-ignore]
    ],
    ids=["dataclass", "named tuple", "mapping", "enum"],
)
def test_arguments_are_recognized_by_their_content(value: object, plain: object) -> None:
    """The order of a set differs between processes, but a replay must find its child."""
    assert value_digest(value) == value_digest(plain) != value_digest("another")


def test_recognizing_arguments_does_not_use_up_an_iterator() -> None:
    """The step still needs it."""
    rows = iter([1, 2])
    value_digest([rows])

    assert list(rows) == [1, 2]
