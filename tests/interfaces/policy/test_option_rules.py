"""Both sides of each rule about the options that a caller may give."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.errors import Refused
from coordq.interfaces.policy.options import check_options, for_enqueue
from coordq.interfaces.policy.tokens import Caller
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.tasks.options.key_templates import KeyField, KeyTemplate

ADMIN = Caller("admin", can_write=True)
TENANT = Caller("shop", can_write=True, tenant="acme")
NARROW = Caller("narrow", can_write=True, tasks=["job"])
UNDECLARED = None
PER_USER = KeyTemplate.of("user:{id}", {"id": KeyField("str", None)})


@pytest.mark.parametrize(
    ("caller", "declared", "option", "allowed", "refused"),
    [
        (TENANT, {}, "tenant", ["acme"], ["rival", None]),
        (ADMIN, {}, "tenant", [None], ["acme"]),
        (ADMIN, {}, "queue", ["other"], [PLAN_ITEMS_QUEUE]),
        (ADMIN, {"queue": "own"}, "queue", ["own"], ["other"]),
        (NARROW, {}, "queue", ["default"], ["other"]),
        (NARROW, {"queue": "own"}, "queue", ["own"], ["default"]),
        (NARROW, UNDECLARED, "queue", ["other"], []),
        (TENANT, UNDECLARED, "queue", ["default"], ["other"]),
        (ADMIN, UNDECLARED, "budget", [], [1]),
        (ADMIN, UNDECLARED, "priority", ["high"], []),
        (ADMIN, {}, "budget", [1000], [-1, "1"]),
        (ADMIN, {"budget": 2}, "budget", [0, 1, 2], [2.01, None]),
        (ADMIN, {"budget": 0}, "budget", [0], [1]),
        (ADMIN, {"timeout": 60}, "timeout", [59, "1m"], [0, 61, "2m"]),
        (ADMIN, {"timeout": 0}, "timeout", [0, 9999], [-1]),
        (ADMIN, {"max_attempts": 2}, "max_attempts", [1], [3]),
        (ADMIN, {}, "result_ttl", [86_400], [86_401]),
        (ADMIN, {}, "on_full", ["reject"], ["shed", "force"]),
        (ADMIN, {"limits": ["gpu"]}, "limits", [["gpu"]], [[], ["cpu"]]),
        (ADMIN, {"limits": [PER_USER]}, "limits", [], [["user:{id}"]]),
        (ADMIN, {"backoff": [1, 2]}, "backoff", [], [[1, 2]]),
        (ADMIN, {}, "role", ["coder"], []),
        (ADMIN, {"role": "judge"}, "role", ["judge"], ["coder"]),
        (ADMIN, {}, "on_duplicate", ["replace"], []),
        (ADMIN, {"unique": "key"}, "on_duplicate", [], ["replace"]),
        (ADMIN, {}, "headers", [None, {"trace": "1"}], [{"A2A-Caller": "x"}, {"coordq-x": "x"}]),
        (ADMIN, {}, "headers", [], [{'x"coordq-on-end': "other"}]),
        (ADMIN, {"headers": {"coordq-on-end": "a"}}, "headers", [None], [{"coordq-on-end": "b"}]),
        (ADMIN, {"headers": {"a": "1"}}, "headers", [{"a": "1", "b": "2"}], [None, {"a": "2"}]),
    ],
)
def test_a_caller_gets_no_more_than_a_task_declares(
    caller: Caller,
    declared: dict[str, Any] | None,
    option: str,
    allowed: list[Any],
    refused: list[Any],
) -> None:
    """An option that slips through spends the operator's money, or avoids a limit."""
    for value in allowed:
        check_options(caller, "job", {option: value}, declared)
    for value in refused:
        with pytest.raises(Refused, match=f"cannot set the option '{option}'"):
            check_options(caller, "job", {option: value}, declared)


@pytest.mark.parametrize(
    ("caller", "declared", "on_duplicate", "is_private"),
    [
        (ADMIN, {}, "replace", True),
        (ADMIN, {}, "debounce", True),
        (ADMIN, {}, "keep-last", True),
        (ADMIN, {}, "return", False),
        (TENANT, {}, "replace", False),
        (ADMIN, {"unique": "key"}, "replace", False),
    ],
)
def test_a_key_is_private_only_if_it_could_replace_a_strangers_task(
    caller: Caller, declared: dict[str, Any], on_duplicate: str, *, is_private: bool
) -> None:
    """A shared key lets callers overwrite each other, and a private one prevents no duplicate."""
    options = for_enqueue(caller, {"unique": "key", "on_duplicate": on_duplicate}, declared)

    assert options["unique"] == ("\0admin\0key" if is_private else "key")


def test_a_key_cannot_pose_as_a_private_one() -> None:
    """It would get the task of the caller that it names."""
    with pytest.raises(Refused, match="NUL"):
        for_enqueue(NARROW, {"unique": "\0admin\0key"}, {})


def test_the_server_adds_only_what_a_task_leaves_open() -> None:
    """A request must not wait for room, and its result must outlast the caller's polling."""
    added = {"on_full": "reject", "result_ttl": 86_400}

    assert for_enqueue(ADMIN, {"unique": True}, {})["unique"] is True
    assert for_enqueue(TENANT, {}, {}) == {**added, "tenant": "acme"}
    assert for_enqueue(ADMIN, {"tenant": None}, {"on_full": "wait"}) == added
    assert for_enqueue(ADMIN, {}, {"on_full": "shed", "result_ttl": 0}) == {}


@pytest.mark.parametrize("option", ["timeout", "total_timeout", "max_attempts"])
def test_a_restricted_caller_cannot_outbid_a_later_declaration(option: str) -> None:
    """The option of a call would win over it."""
    restricted = Caller("ada", can_write=True, tenant="acme")
    with pytest.raises(Refused, match="declares later"):
        check_options(restricted, "job", {option: 2}, None)
    check_options(restricted, "job", {"max_attempts": 1}, None)
    check_options(Caller("ops", can_write=True), "job", {option: 2}, None)
