"""The checks of the partition drill accept a good history, and name what is wrong with bad ones."""

from __future__ import annotations

import json
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from chaos.drills.partition_client import SETTINGS
from chaos.drills.partition_history import (
    CHANGES,
    NEED_MAJORITY,
    PartitionHistory,
    RecordedCall,
    check_supervisors,
    read_calls,
)
from chaos.drills.partition_tasks import PartitionTimes
from coordq.work.tasks.events.model import Event

pytestmark = pytest.mark.integration

TIMES = PartitionTimes(split=10_000, cut=10_010, healed=20_000)
LOG = ["a1", "b2", "b12", "a21", "b22"]
MEMBERS = {"a": ["w-a"], "b": ["w-b"]}


def call(side: str, name: str, second: float, result: Any = None, **more: Any) -> RecordedCall:
    """A call that takes a millisecond."""
    began = int(second * 1000)
    return RecordedCall(side, name, began, began + 1, result=result, **more)


def good_calls() -> list[RecordedCall]:
    """What the clients do if all promises are kept."""
    calls = [
        *(call("a", name, 11, value="refused", error="no-majority") for name in NEED_MAJORITY),
        *(call("b", name, 11) for name in CHANGES),
        *(call("a", "lead", second, epoch) for second, epoch in ((1, 1), (11, 1), (12, None))),
        *(call("b", "lead", second, 2) for second in (13, 21)),
        call("a", "stale get", 13, "a1"),
        call("a", "read settings", 13, SETTINGS["before"]),
        call("a", "members", 13, ["w-a"]),
        *(call(side, "news", 23, ["a", "b"]) for side in "ab"),
    ]
    for index, value in enumerate(LOG, 1):
        side, second = value[0], int(value[1:])
        calls += [
            call(side, "set", second, index, value=value),
            call(side, "append", second, index, value=value),
            call(side, "get", second + 0.5, value),
            call(side, "read log", second + 0.5, LOG[:index]),
            call(side, "read settings", second, SETTINGS["before" if second < 10 else "b"]),
            call(side, "members", second, ["w-b"] if second == 12 else ["w-a", "w-b"]),
        ]
    return calls


def violations(calls: list[RecordedCall]) -> str:
    """What the checks find."""
    calls = sorted(calls, key=lambda one: one.began)
    return "\n".join(PartitionHistory(calls, TIMES, has_store=True, members=MEMBERS).violations())


def test_a_good_history_passes() -> None:
    """Writes of unknown outcome may take effect late, and a call may wait for the heal."""
    allowed = [
        *(call("a", name, 15, value="x", error="outcome-unknown") for name in ("set", "append")),
        call("b", "get", 25, "x"),
        call("b", "read log", 25, [*LOG, "x"]),
        replace(call("a", "get", 19, "b12"), ms=20_500),
    ]

    assert violations(good_calls()) == violations(good_calls() + allowed) == ""


@pytest.mark.parametrize(
    ("bad", "found"),
    [
        (call("a", "set", 15, value="x"), "set succeeded at A"),
        (call("a", "get", 15, "b12"), "get succeeded at A"),
        (call("a", "set topology", 15), "set topology succeeded at A"),
        (call("b", "append", 15, error="no-majority"), "split: B append: succeeds"),
        (call("a", "set", 25, error="no-majority"), "healed: A set: succeeds"),
        (call("a", "get", 20.5, "b2"), "not linearizable"),
        (call("b", "get", 25, "refused"), "not linearizable"),
        (call("a", "stale get", 15, "refused"), "was not committed"),
        (call("a", "stale get", 11, error="no-majority"), "a stale read failed"),
        (call("a", "read log", 1, ["b2"]), "different logs"),
        (call("a", "read log", 25, [*LOG, "b22"]), "has b22 twice"),
        (call("a", "read log", 25, [*LOG, "refused"]), "has refused"),
        (call("a", "read log", 25, LOG[:-1]), "lacks b22"),
        (call("b", "append", 15, 4, value="x"), "lacks x"),
        (call("a", "lead", 14, 1), "two leaders"),
        (call("b", "lead", 12.5, 1), "two leaders"),
        (call("b", "lead", 12.5, 3), "two leaders"),
        (call("a", "lead", 15, 3), "A won epoch 3"),
        (call("a", "lead", 25, 3), "the heal unseated"),
        (call("a", "read settings", 11, {"override": 3}), "of the minority took effect"),
        (call("a", "read settings", 25, SETTINGS["before"]), "healed: A reads topology ring"),
        (call("b", "members", 15, ["w-a", "w-b"]), "split: B gossip: sees only w-b"),
        (call("b", "members", 15, []), "split: B gossip: sees only w-b"),
        (call("a", "members", 25, ["w-a"]), "healed: A gossip: sees all"),
        (call("a", "news", 25, ["a"]), "healed: A gossip: has the other"),
    ],
)
def test_one_bad_call_is_found(bad: RecordedCall, found: str) -> None:
    """Each promise has a history that breaks it."""
    assert found in violations([*good_calls(), bad])


def test_a_client_that_stops_is_found() -> None:
    """An empty journal breaks no rule of safety, and must not pass."""
    for kind in {(one.side, one.call) for one in good_calls()}:
        rest = [one for one in good_calls() if (one.side, one.call) != kind]

        assert "not seen while" in violations(rest)


def test_a_write_is_under_way_until_its_outcome_is_known(tmp_path: Path) -> None:
    """A refused write must not be excused by the line that announced it."""
    begun, killed = (call("a", "set", second, error="under-way") for second in (1, 2))
    refused = replace(begun, error="no-majority")
    lines = (json.dumps(asdict(one)) + "\n" for one in (begun, refused, killed))
    (tmp_path / "client-a.jsonl").write_text("".join(lines))

    assert read_calls(tmp_path) == [refused, killed]


@pytest.mark.parametrize(
    ("side", "second", "kind", "found"),
    [
        ("a", 15, "leader-elected", "elected at A without a majority"),
        ("a", 16, "succeeded", "did not become read-only"),
        ("b", 15, "read-only", "the majority became read-only"),
        ("b", 25, "leader-elected", "the heal unseated"),
    ],
)
def test_a_bad_event_is_found(side: str, second: int, kind: str, found: str) -> None:
    """In lease mode both sides may have a leader; with a store they may not."""
    kinds = {"a": {1: "leader-elected", 16: "read-only"}, "b": {14: "leader-elected"}}
    kinds[side][second] = kind
    at_a, at_b = (
        [Event(f"{at}000-0", 0, "s", name, 1, 1, "", "", "voters") for at, name in one.items()]
        for one in kinds.values()
    )

    (violation,) = check_supervisors(TIMES, at_b, at_a)

    assert found in violation
