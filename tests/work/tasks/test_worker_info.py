"""The status of a worker is read from JSON that any version, or any program, may have written."""

from __future__ import annotations

import json
from typing import Any

import pytest

from coordq.work.tasks.queues.worker_info import (
    AgentCounts,
    AgentInfo,
    ChildInfo,
    WorkerInfo,
    WorkerView,
    read_worker,
)


def read(stored: Any) -> WorkerView:
    return read_worker("w", 0, json.dumps(stored).encode())


def test_an_info_is_read_as_it_was_written() -> None:
    info = WorkerInfo(
        health="host:80",
        labels={"gpu": "yes"},
        agents=[AgentInfo("ada", "critic", ["gpu"], ["review"])],
        waits=[0, 3],
        by_agent={"ada": AgentCounts(1, 2, 3, 4)},
        children=[ChildInfo(stuck=["t1"], neighbours={"t2": "review"})],
    )

    view = read(info.to_json())

    assert (view.typed_info, view.info) == (info, info.to_json())


def test_the_stored_keys_are_those_that_other_versions_read() -> None:
    keys = (
        "worker host pid state zone incarnation lost beat_ms lease_ms labels version started_ms "
        "concurrency slots processes queues agents code_version release running succeeded failed "
        "messages_running messages_ended held_ms worked_ms waits runs parent_memory_bytes by_agent "
        "children"
    )
    child_keys = "index generation pid state running memory_bytes"

    assert " ".join(WorkerInfo(code_version="").to_json()) == keys
    assert " ".join(ChildInfo().to_json()) == child_keys


@pytest.mark.parametrize(
    "invalid",
    [
        {"slots": -1},
        {"slots": True},
        {"slots": "4"},
        {"state": None},
        {"queues": "mail"},
        {"waits": [1, "x", 2]},
        {"agents": {}},
        {"code_version": 7},
    ],
)
def test_an_invalid_field_gets_its_default_and_is_not_shown(invalid: dict[str, Any]) -> None:
    view = read({"pid": 7, **invalid})

    assert (view.typed_info, view.info) == (WorkerInfo(pid=7), {"pid": 7})


def test_the_fields_of_a_newer_version_are_shown() -> None:
    stored = {"new": 1, "agents": [{"name": "ada", "new": 2}]}

    view = read(stored)

    assert (view.typed_info, view.info) == (WorkerInfo(agents=[AgentInfo("ada")]), stored)
