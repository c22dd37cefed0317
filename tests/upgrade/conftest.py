"""The server and the last release, which the tests of upgrades share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.servers import Server
from tests.upgrade.recording import RECORDINGS, SETTINGS, pinned_commit
from tests.upgrade.versions import PRESENT, check_out


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    return new_server(**SETTINGS)


@pytest.fixture
def pinned(tmp_path: Path) -> Path:
    """The source of the last release. Until one is recorded, the present source stands in."""
    if not RECORDINGS:
        return PRESENT
    return check_out(pinned_commit(), tmp_path / "pinned")
