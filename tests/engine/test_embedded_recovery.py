"""The embedded server after a power loss, with a damaged file, and on a full disk."""

from __future__ import annotations

import re
import resource
import subprocess
import sys
from pathlib import Path

import pytest

import coordq
from coordq import connect
from coordq.engine.embedded.server import attach, ensure
from coordq.errors import RedisUnreachable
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


@needs_prlimit
def test_a_write_that_the_disk_refuses_is_not_acknowledged(data_dir: Path) -> None:
    """The server stops instead. Its successor has no size limit, like a disk with room again."""
    with attach(data_dir) as handle, coordq.connect(f"embedded://{data_dir}") as client:
        before = client.tasks.enqueue("job").id
        limit_files(handle.pid, file_of(data_dir).stat().st_size)

        after = client.tasks.enqueue("job").id

        assert after.encode() in file_of(data_dir).read_bytes()
        assert client.tasks.get(before).name == "job"


def test_a_repair_is_reported_as_a_possible_loss(data_dir: Path) -> None:
    """No process has lived through the power loss, and the one that logs it may be unattended."""
    with attach(data_dir) as handle:
        with connect(f"embedded://{data_dir}") as client:
            client.tasks.enqueue("job")
        kill_server(handle)
        append(data_dir, bytes(100))

        with connect(f"embedded://{data_dir}") as client:
            assert [loss.certain for loss in client.fleet.data_losses()] == [False]
