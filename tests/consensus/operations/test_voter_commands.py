"""`coordq consensus up` and `dev` as real processes."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import redis

from benchmarks.coordination.ports import reserve_ports
from benchmarks.coordination.voter_cluster import VoterCluster
from coordq import settings
from coordq.engine.consensus.voter_process import LOCK, VoterProcess
from coordq.engine.embedded_watchdog import is_locked
from coordq.errors import VoterFailed
from tests.interfaces.conftest import Shell
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

Start = Callable[..., tuple[subprocess.Popen[str], Any]]
PASSWORD = 'se"cr\\et ü\nport 1'


@pytest.fixture
def port() -> Iterator[int]:
    """The first of three free ports."""
    with ExitStack() as stack:
        yield reserve_ports(3, stack)[0]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts a command with its data in `tmp_path`; returns it and what it printed when ready."""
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


def test_dev_survives_a_dead_voter_and_a_restart(
    start: Start, shell: Shell, port: int, tmp_path: Path
) -> None:
    """Its address and its data stay the same, and no voter outlives it, even after a kill."""
    dev, first = start("dev", "--port", str(port))
    shell.environment["COORDQ_CONSENSUS"] = first["url"]
    os.kill(first["pids"][0], signal.SIGKILL)
    shell.json("consensus", "set", "model", "v7")
    dev.kill()
    locks = [str(tmp_path / number / LOCK) for number in "123"]
    wait_until(lambda: not any(map(is_locked, locks)), what="the voters end")
    dev, second = start("dev")

    assert second["url"] == first["url"]
    assert shell.line("consensus", "get", "model") == "v7"
    assert all(map(is_locked, locks))
    moved = shell("consensus", "dev", "--port", "2000", "--data-dir", str(tmp_path))
    assert f"begin at port {port}" in moved.stderr
    dev.terminate()
    assert dev.wait(60) == 0
    assert not any(map(is_locked, locks))


def test_a_voter_keeps_its_identity_until_it_is_wiped(
    start: Start, shell: Shell, port: int, tmp_path: Path
) -> None:
    """Then it does not vote, and the command that it prints takes it in again."""
    address = f"127.0.0.1:{port}"

    def member() -> tuple[str, str]:
        (one,) = (one for one in shell.json("consensus", "members") if one["address"] == address)
        return one["state"], one["id"]

    with VoterCluster(2, password=PASSWORD, formed=False) as others:
        shell.environment["COORDQ_CONSENSUS"] = f"quorum://{address},{','.join(others.addresses)}"
        shell.environment["COORDQ_CONSENSUS_PASSWORD"] = PASSWORD
        up, _ = start("up", "--bind", address, **shell.environment)
        assert "coordq consensus init" in shell("consensus", "status").stderr
        assert shell.json("consensus", "init") == shell.json("consensus", "init")
        _, identity = member()
        up.terminate()
        assert up.wait(60) == 0

        up, ready = start("up", "--bind", address, **shell.environment)
        assert not ready["empty"]
        wait_until(lambda: member() == ("voting", identity))
        os.kill(ready["pid"], signal.SIGKILL)
        assert "voter-failed" in up.communicate(timeout=60)[1]
        assert up.returncode == 1

        shutil.rmtree(tmp_path)
        up, _ = start("up", "--bind", address, **shell.environment)
        wait_until(lambda: member()[0] == "wrong-identity")
        assert shell("consensus", "init").exit_code == 5
        shell.json("consensus", "replace", address, address)
        wait_until(lambda: member()[0] == "voting")
        assert member()[1] != identity
        up.terminate()
        assert f"coordq consensus replace {address} {address}" in up.communicate(timeout=60)[1]


def test_a_voter_is_durable_and_private(port: int, tmp_path: Path) -> None:
    """No file has its password, and nobody else may read its data."""
    tmp_path.chmod(0o755)
    with (
        VoterProcess(tmp_path, port=port, password=PASSWORD),
        redis.Redis("127.0.0.1", port, password=PASSWORD) as server,
    ):
        configuration: Any = server.config_get("*")

    wanted = {"appendonly": "yes", "appendfsync": "always", "maxmemory-policy": "noeviction"}
    assert wanted.items() <= configuration.items()
    assert configuration["requirepass"] == PASSWORD
    for path in (tmp_path, *tmp_path.rglob("*")):
        assert not path.stat().st_mode & 0o077
        assert path.is_dir() or b'se"cr' not in path.read_bytes()


def test_a_voter_shares_neither_directory_nor_port(port: int, tmp_path: Path) -> None:
    """Two servers with one identity would vote twice."""
    with VoterProcess(tmp_path / "a", port=port) as first:
        with pytest.raises(VoterFailed, match="already running"):
            VoterProcess(tmp_path / "a", port=port + 1).start()
        with pytest.raises(VoterFailed, match="in use"):
            VoterProcess(tmp_path / "b", port=port).start()
        with pytest.raises(VoterFailed, match="not a voter's"):
            VoterProcess(tmp_path, port=port + 1).start()

        assert first.is_running
