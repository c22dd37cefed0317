"""Runs `coordq consensus` with a queue's Redis that does not exist."""

from __future__ import annotations

import pytest

from tests.fixtures.commands import Shell


@pytest.fixture
def shell(namespace: str) -> Shell:
    """Runs a command in this process; one that connects to Redis fails."""
    shell = Shell("redis://127.0.0.1:1", namespace)
    shell.environment["COORDQ_REDIS_TIMEOUT"] = "0"
    return shell
