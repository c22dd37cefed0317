"""A script that is repeated after its reply was lost has no second effect."""

from __future__ import annotations

import pytest

import tests.fleet.consistency.lost_reply_agents
import tests.fleet.consistency.lost_reply_binding
import tests.fleet.consistency.lost_reply_members  # noqa: F401 - registers cases
from tests.fleet.consistency.lost_reply_cases import CASES
from tests.lost_reply import (
    assert_one_effect,
    assert_receipts_suffice,
    on_each_engine,
    uncovered_scripts,
)
from tests.proxy import LossyProxy
from tests.work.shard_client import ShardClient


@on_each_engine(CASES)
def test_a_lost_reply_has_one_effect(
    shard: ShardClient, proxy: LossyProxy, name: str, kind: str
) -> None:
    """The engine repeats the call by itself."""
    assert_one_effect(CASES, name, shard, proxy, kind)


@pytest.mark.integration
def test_every_script_has_a_case(shard: ShardClient) -> None:
    """New scripts have to pass the same test."""
    assert uncovered_scripts(CASES, shard, "supervisor", "agents", "spawner", "consensus") == set()


def test_a_late_repeat_needs_only_its_receipt(shard: ShardClient, proxy: LossyProxy) -> None:
    """Others may have changed or deleted anything since the first copy."""
    assert_receipts_suffice(CASES, shard, proxy)
