"""`coordq consensus dev` as a real process."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import coordq
from benchmarks.coordination.ports import reserve_ports
from coordq.base import settings
from tests.coordination.consensus.stores import require_etcd
from tests.fixtures.commands import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

Start = Callable[..., tuple[subprocess.Popen[str], Any]]


@pytest.fixture
def port() -> Iterator[int]:
    """The first of six free ports."""
    with ExitStack() as stack:
        yield reserve_ports(6, stack)[0]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts a command with its data in `tmp_path`; returns it and what it printed when ready."""
    require_etcd()
    with ExitStack() as stack:

        def run(*words: str, **environment: str) -> tuple[subprocess.Popen[str], Any]:
            options = ("--json", "--data-dir", str(tmp_path))
            process = subprocess.Popen(
                [sys.executable, "-m", "coordq", "consensus", *words, *options],
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                env=settings.environment(**environment),
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line, process.communicate()[1]
            return process, json.loads(line)

        yield run


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.long
def test_dev_survives_a_dead_member_and_a_restart(
    start: Start, shell: Shell, port: int, tmp_path: Path
) -> None:
    """Its address and its data stay the same, and no member outlives it, even after a kill."""
    dev, first = start("dev", "--port", str(port))
    os.kill(first["pids"][0], signal.SIGKILL)
    with coordq.connect_consensus(first["url"]) as store:
        store.with_timeout(60).set("model", "v7")
    assert "running already" in shell("consensus", "dev", "--data-dir", str(tmp_path)).stderr
    dev.kill()
    wait_until(lambda: not any(map(is_listening, range(port, port + 6))), what="the members end")
    dev, second = start("dev")

    assert second["url"] == first["url"]
    with coordq.connect_consensus(second["url"]) as store:
        assert store.with_timeout(60).get("model").value == "v7"
    dev.terminate()
    assert dev.wait(60) == 0
    assert not is_listening(port)
