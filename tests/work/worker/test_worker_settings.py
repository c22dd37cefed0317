"""Tests of the defaults and checks of a worker's settings."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.errors import InvalidInput
from coordq.work.process.gossip import process_gossip
from coordq.work.worker.rq_settings import RQSettings
from coordq.work.worker.settings import WorkerSettings


@pytest.mark.parametrize(("beat_s", "lease_s"), [(2.0, 10.0), (0.5, 2.5), (60.0, 300.0)])
def test_lease_defaults_to_five_heartbeats(beat_s: float, lease_s: float) -> None:
    """A shorter interval also returns lost tasks sooner."""
    settings = WorkerSettings(("x",), beat_s=beat_s)
    settings.check()

    assert settings.lease_s == lease_s
    assert WorkerSettings.from_dict(settings.to_dict()) == settings


def test_explicit_lease_is_kept() -> None:
    """Also in the settings that are passed to a child."""
    settings = WorkerSettings(("x",), beat_s=0.5, lease_s=30)

    assert settings.lease_s == WorkerSettings.from_dict(settings.to_dict()).lease_s == 30


@pytest.mark.parametrize(
    "wrong",
    [
        {"lease_s": 5.9},
        {"lease_s": -1},
        {"beat_s": 0},
        {"beat_s": -1},
        {"beat_s": 4000},
        {"zone": "no spaces"},
        {"zone": "x" * 101},
        {"zone": "-x"},
        {"zone": "a,b"},
        {"name": "a:b"},
        {"release": "-1"},
        {"queues": (("mail", 0),)},
        {"rq": RQSettings(())},
        {"rq": RQSettings(("high", ""))},
        {"rq": RQSettings(("high",), django="shop.settings", flask="shop")},
    ],
)
def test_invalid_settings_are_refused(wrong: dict[str, Any]) -> None:
    """For example a lease shorter than three heartbeats, or a zone with a space."""
    with pytest.raises(InvalidInput):
        WorkerSettings(("x",), **wrong).check()


@pytest.mark.parametrize(
    "given",
    [
        {"name": "mailer", "release": "v1.2+build/7", "queues": (("mail", 1000), ("rest", None))},
        {"rq": RQSettings(("high",), django="shop.settings")},
        {"rq": RQSettings(("high",), flask="shop")},
    ],
)
def test_valid_settings_reach_a_child_unchanged(given: dict[str, Any]) -> None:
    """They are passed as JSON."""
    settings = WorkerSettings(("x",), **given)
    settings.check()

    assert WorkerSettings.from_dict(settings.to_dict()) == settings


def test_an_address_to_advertise_needs_one_to_gossip_on() -> None:
    """The worker would silently take no part."""
    with pytest.raises(InvalidInput, match="add --gossip"):
        process_gossip(WorkerSettings(("x",), gossip_advertise="a:1"), name="w", kind="worker")
