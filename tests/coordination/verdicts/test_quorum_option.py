"""Mistakes in a quorum or a judge handler are refused where they are made."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq import Agent, CoordqError, Quorum
from coordq.coordination.verdicts.model import (
    JSON_BYTES_MAX,
    VerdictRequest,
    is_answer,
    read_dissent,
    read_quorum,
    to_dissent_views,
    write_header,
)
from coordq.coordination.verdicts.protocol.vote_tally import Dissent
from coordq.work.replay.context_protocols import SpawnRequest
from coordq.work.replay.spawn_calls import spawn_digest
from coordq.work.tasks.options.model import make_template
from coordq.work.tasks.options.table import TaskOptions
from coordq.work.values.ambiguous_values import HEADER
from tests.raising import raises_code


@pytest.mark.parametrize(
    ("quorum", "code", "words"),
    [
        ({"faults": 0}, "invalid-option", "faults=0"),
        ({"faults": True}, "invalid-option", "faults=True"),
        ({"faults": 1.5}, "invalid-option", "faults=1.5"),
        ({"agree": "most"}, "invalid-option", "use one of equal, judge"),
        ({"group": "a/*"}, "invalid-name", "a/*"),
        ({"timeout": 0}, "invalid-time", "seconds from 0.01"),
        ({"timeout": "2d"}, "invalid-time", "to 86400"),
        ({"view_timeout": float("nan")}, "invalid-time", "view_timeout=nan"),
        ({"grace": "soon"}, "invalid-time", "grace='soon'"),
        ({"fault": 1}, "invalid-option", "some of faults, agree"),
        (3, "invalid-option", "give a coordq.Quorum"),
        (False, "invalid-option", "give a coordq.Quorum"),
    ],
)
def test_a_bad_quorum_is_refused(quorum: Any, code: str, words: str) -> None:
    """None of them makes an ordinary task."""
    with pytest.raises(CoordqError) as raised:
        read_quorum(quorum)

    assert raised.value.code == code
    assert words in raised.value.message


def test_bad_definitions_are_refused() -> None:
    """A quorum in a definition would not hold for producers that only know the name."""
    agent: Any = Agent("ann")

    def review(patch: str) -> None: ...
    def grade(answer: str) -> None: ...

    agent.task(review)
    agent.task(grade)
    agent.task(name="judged")(review)
    agent.judge("judged")(grade)
    mistakes: list[tuple[Any, str]] = [
        (lambda: agent.task(name="new", quorum=Quorum())(review), "use client.verdicts.enqueue"),
        (lambda: agent.judge("other"), "has no task 'other'"),
        (lambda: agent.judge(grade), "name it as in"),
        (lambda: agent.judge("grade"), "rename the parameter"),
        (lambda: agent.judge("review")(review), "needs a parameter `answer`"),
        (lambda: agent.judge("judged")(grade), "already"),
    ]
    for mistake, words in mistakes:
        with pytest.raises(CoordqError, match=words) as raised:
            mistake()
        assert raised.value.code == "invalid-agent"
    with pytest.raises(CoordqError, match="choose a worker"):
        Quorum().as_task("review", role="critic")


def test_a_plain_task_is_no_duplicate_of_a_judged_one() -> None:
    """Or its unique key would hand the caller the answer of one worker."""
    judged = [Quorum().as_task(name, unique="k") for name in ("job", "other")]
    tasks = [("job", {"unique": "k"}), *judged]

    keys = {make_template(name, TaskOptions(**options)).spec.unique for name, options in tasks}

    assert len(keys) == 3


def test_a_liar_cannot_make_a_result_that_cannot_be_stored() -> None:
    """Such values are rejected as proposals, and left out of the dissent."""
    for value in (
        b"",
        b"\xff",
        b"NaN",
        b"1e999",
        b'"\\ud800"',
        b"[" * 200 + b"]" * 200,
        b"9" * 5000,
    ):
        assert not is_answer(value)
        assert to_dissent_views((Dissent("eve", "answered", 0, value),))[0].value is None


def test_verdicts_on_different_tasks_are_different_children() -> None:
    """They share their name, so a later run could take the verdict on one for that on the other."""

    def digest(task: str, quorum: Quorum) -> str:
        name, options = quorum.as_task(task)
        return spawn_digest(
            SpawnRequest(name, {"patch": "fix-7"}, "check", has_key=True, after=(), options=options)
        )

    assert digest("review", Quorum()) == digest("review", Quorum(timeout=5))
    assert digest("review", Quorum()) != digest("audit", Quorum())


def test_capabilities_cannot_choose_judges() -> None:
    """They would only choose the worker that collects the votes."""
    with raises_code("invalid-option", match="quorum's group"):
        Quorum().as_task("review", capabilities=["gpu"])


def test_judges_are_asked_with_all_that_changes_what_a_handler_gets() -> None:
    """That includes how ambiguous values are read, up to 200 KiB in all."""
    headers = write_header("review", Quorum())
    request = VerdictRequest.of(headers | {HEADER: "x"}, {})
    longest = "x" * (JSON_BYTES_MAX - len('{"a":""}'))

    assert json.loads(request.arguments or b"") == {HEADER: "x"}
    assert VerdictRequest.of(headers, None).arguments is None
    assert VerdictRequest.of(headers, {"a": longest}).arguments
    with raises_code("payload-too-large"):
        VerdictRequest.of(headers, {"a": longest + "x"})


@pytest.mark.parametrize(
    ("value", "fits"), [(b'{"a":1}', True), (b'{"a": 1}', False), (None, False)]
)
def test_an_answer_has_one_spelling(value: bytes | None, *, fits: bool) -> None:
    """Votes are compared by its hash."""
    assert is_answer(value) == fits


def test_dissent_beyond_its_room_is_listed_without_values() -> None:
    """No liar can make a verdict too large to store."""
    large = json.dumps("x" * 40_000).encode()

    views = to_dissent_views(tuple(Dissent(f"j{n}", "answered", 0, large) for n in range(2)))

    assert [view.value is None for view in views] == [False, True]


def test_damaged_dissent_is_left_out() -> None:
    """Any worker can write it, and it must not spoil a valid verdict."""
    good = {"judge": "j0", "kind": "failed", "view": 0}
    damaged = [7, *(good | {field: None} for field in good)]

    assert [view.judge for view in read_dissent([*damaged, good])] == ["j0"]
    assert read_dissent(7) == ()
