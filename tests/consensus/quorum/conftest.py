"""The fixture for tests of the `quorum://` store alone."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.consensus.quorum.voters import Voters
from tests.servers import Server


@pytest.fixture
def voters(new_server: Callable[..., Server]) -> Iterator[Voters]:
    """Starts voters and their clients, which end with the test."""
    with ExitStack() as stack:
        yield Voters(new_server, stack)
