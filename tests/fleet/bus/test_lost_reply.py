"""A script ran and its reply was lost: the repeated call has no second effect."""

from __future__ import annotations

import pytest

import tests.fleet.bus.lost_reply_deliveries
import tests.fleet.bus.lost_reply_exclusive
import tests.fleet.bus.lost_reply_listeners
import tests.fleet.bus.lost_reply_sessions  # noqa: F401 - registers cases
from tests.fleet.bus.bus_shard import BusShard
from tests.fleet.bus.lost_reply_cases import CASES
from tests.lost_reply import (
    assert_one_effect,
    assert_receipts_suffice,
    on_each_engine,
    uncovered_scripts,
)
from tests.proxy import LossyProxy


@on_each_engine(CASES)
def test_a_lost_reply_has_one_effect(
    bus: BusShard, proxy: LossyProxy, name: str, kind: str
) -> None:
    """The engine repeats the call itself."""
    assert_one_effect(CASES, name, bus, proxy, kind)


@pytest.mark.integration
def test_every_script_of_the_bus_has_a_case(bus: BusShard) -> None:
    """So that new scripts are tested as well."""
    assert uncovered_scripts(CASES, bus, "bus", "sessions") == set()


def test_a_late_repeat_needs_only_its_receipt(bus: BusShard, proxy: LossyProxy) -> None:
    """Others may have changed or deleted anything since the first copy."""
    assert_receipts_suffice(CASES, bus, proxy)
