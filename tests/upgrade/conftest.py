"""The server and the last release, which the tests of upgrades share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.servers import Server
from tests.upgrade.recording import SETTINGS
from tests.upgrade.releases import LAST_RELEASE
from tests.upgrade.versions import check_out


@pytest.fixture
def server(new_server: Callable[..., Server]) -> Server:
    return new_server(**SETTINGS)


@pytest.fixture
def pinned(tmp_path: Path) -> Path:
    """The source of the last release."""
    return check_out(LAST_RELEASE, tmp_path / "pinned")
