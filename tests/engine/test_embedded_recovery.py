"""The embedded server after a power loss, with a damaged file, and on a full disk."""

from __future__ import annotations

import os
import re
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import coordq
from coordq import connect
from coordq.engine.embedded import watchdog
from coordq.engine.embedded.server import attach, ensure
from coordq.errors import ReadOnly, RedisUnreachable
from tests.engine.embedded_helpers import connect_to, is_gone, kill_server
from tests.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("server_binary")]
needs_prlimit = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has prlimit")

MULTI = b"*1\r\n$5\r\nMULTI\r\n"
SET = b"*3\r\n$3\r\nSET\r\n$4\r\nlost\r\n$5\r\nvalue\r\n"


@pytest.fixture
def each_server(each_binary: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COORDQ_REDIS_BINARY", str(each_binary))


def file_of(directory: Path) -> Path:
    [file] = directory.glob("appendonlydir/*.incr.aof")
    return file


def append(directory: Path, tail: bytes) -> bytes:
    """Appends to the server's file, and returns all of it."""
    content = file_of(directory).read_bytes() + tail
    file_of(directory).write_bytes(content)
    return content


def test_a_clean_restart_reports_no_loss(data_dir: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The server stops after each program."""
    url = f"embedded://{data_dir}"
    with coordq.connect(url) as client:
        task_id = client.tasks.enqueue("job").id
    wait_until(lambda: is_gone(data_dir), what="the server to stop")

    with coordq.connect(url) as client:
        assert client.tasks.get(task_id).name == "job"
        assert client.fleet.data_losses() == []
    assert "lost" not in caplog.text


@pytest.mark.usefixtures("each_server")
def test_zeros_at_the_end_are_cut_off(data_dir: Path, caplog: pytest.LogCaptureFixture) -> None:
    """They can begin anywhere: after a command, inside one, or among the writes of a script."""
    tails = [torn + bytes(100_000) for torn in (b"", b"*", SET[:5], SET[:-1], MULTI + SET)]
    tails.append(SET[:-4] + bytes(4))  # Redis would load this, with zeros in the value
    with attach(data_dir) as handle:
        for number, tail in enumerate(tails, 1):
            with connect_to(handle) as connection:
                connection.config_set("appendfsync", "always")
                connection.incr("kept")
            kill_server(handle)
            damaged = append(data_dir, tail)

            ensure(handle)

            with connect_to(handle) as connection:
                assert connection.mget("kept", "lost") == [b"%d" % number, None]
            [copy] = data_dir.glob("damaged-*")
            assert copy.read_bytes() == damaged
            assert str(copy) in caplog.text
            copy.unlink()


@pytest.mark.usefixtures("each_server")
def test_damage_in_the_middle_is_refused_with_a_command_that_works(data_dir: Path) -> None:
    """Somebody who has installed only coordq has no redis-check-aof."""
    with attach(data_dir) as handle:
        with connect_to(handle) as connection:
            connection.config_set("appendfsync", "always")
            connection.set("kept", "1")
        kill_server(handle)
        damaged = append(data_dir, MULTI + SET + SET[:-4] + bytes(512) + SET)
        with pytest.raises(RedisUnreachable, match="is damaged after") as refusal:
            ensure(handle)
        assert file_of(data_dir).read_bytes() == damaged

        [command] = re.findall(r"`(.+)`", str(refusal.value))
        subprocess.run(["sh", "-c", command], check=True)
        ensure(handle)

        with connect_to(handle) as connection:
            assert connection.mget("kept", "lost") == [b"1", None]
        assert [copy.read_bytes() for copy in data_dir.glob("damaged-*")] == [damaged]


def limit_files(pid: int, size: int) -> None:
    if sys.platform == "linux":
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (size, resource.RLIM_INFINITY))


def enqueue_on_a_full_disk_and_leave(directory: Path) -> tuple[int, str]:
    """Returns the server's pid, and the id of a task that it has accepted but not written."""
    url = f"embedded://{directory}"
    with attach(directory) as handle, coordq.connect(url, redis_timeout=0) as client:
        client.tasks.enqueue("job")
        limit_files(handle.pid, file_of(directory).stat().st_size)
        task_id = client.tasks.enqueue("job").id
        with pytest.raises(ReadOnly, match="MISCONF"):
            wait_until(lambda: not client.tasks.enqueue("job"), what="a refusal")
    marker = directory / watchdog.UNWRITTEN
    wait_until(lambda: marker.exists() or is_gone(directory), what="the watchdog's decision")
    return handle.pid, task_id


@needs_prlimit
def test_the_server_stays_until_a_full_disk_has_room(
    data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Redis acknowledges the first write that does not fit, and would drop it at its exit."""
    pid, task_id = enqueue_on_a_full_disk_and_leave(data_dir)
    marker = data_dir / watchdog.UNWRITTEN
    marker.unlink()
    wait_until(marker.exists, what="the watchdog's next look, so it did not stop the server")

    limit_files(pid, resource.RLIM_INFINITY)
    wait_until(lambda: is_gone(data_dir), what="the server to stop")

    with coordq.connect(f"embedded://{data_dir}") as client:
        assert client.tasks.get(task_id).name == "job"
    assert "may be lost" not in caplog.text


@needs_prlimit
def test_a_server_that_was_ended_on_a_full_disk_is_reported(
    data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A reboot does not wait for room."""
    pid, _ = enqueue_on_a_full_disk_and_leave(data_dir)
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: is_gone(data_dir), what="the watchdog to end")

    with attach(data_dir):
        assert "could not write to its disk" in caplog.text


def test_a_repair_is_reported_as_a_possible_loss(data_dir: Path) -> None:
    """No process has lived through the power loss, and the one that logs it may be unattended."""
    with attach(data_dir) as handle:
        with connect(f"embedded://{data_dir}") as client:
            client.tasks.enqueue("job")
        kill_server(handle)
        append(data_dir, bytes(100))

        with connect(f"embedded://{data_dir}") as client:
            assert [loss.certain for loss in client.fleet.data_losses()] == [False]
