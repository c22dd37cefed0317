"""The embedded server: one per directory, alive exactly as long as someone uses it."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coordq.engine.embedded import watchdog
from coordq.engine.embedded.server import attach, ensure
from tests.engine.embedded_helpers import (
    ATTACH_WITH_SIGNALS_BLOCKED,
    FORK,
    AttachedProcess,
    connect_to,
    is_gone,
    is_stopping,
    kill_server,
    processes_of,
    watchdog_of,
)
from tests.raising import raises_code
from tests.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("server_binary")]


# ------------------------------------------------------------------ sharing


def test_the_first_client_starts_a_server(data_dir: Path) -> None:
    """Nobody should have to install, configure or start anything."""
    with attach(data_dir) as handle, connect_to(handle) as connection:
        assert connection.ping()
        assert connection.info("server")["process_id"] == handle.pid


def test_the_second_client_shares_the_server(data_dir: Path) -> None:
    """A producer and a worker on one machine must see the same queue."""
    with attach(data_dir) as first, attach(data_dir) as second:
        assert (second.pid, second.socket) == (first.pid, first.socket)


def test_two_spellings_of_a_path_are_one_server(data_dir: Path, tmp_path: Path) -> None:
    """A link to the directory must not lead to a second server on the same files."""
    with attach(data_dir) as first:
        (tmp_path / "link").symlink_to(data_dir)
        with attach(tmp_path / "link") as second:
            assert second.pid == first.pid


def test_directories_do_not_share(data_dir: Path) -> None:
    """Two projects on one machine stay apart."""
    with attach(data_dir / "a") as first, attach(data_dir / "b") as second:
        assert first.pid != second.pid


def test_eight_processes_at_the_same_instant_get_one_server(data_dir: Path) -> None:
    """A fleet that is started together must not race itself into two servers on one file."""
    clients = [AttachedProcess(data_dir) for _ in range(8)]
    try:
        servers = {client.server() for client in clients}
        assert len(servers) == 1
        assert len(processes_of(data_dir)) == 2
    finally:
        for client in clients:
            client.__exit__()


def test_the_server_outlives_a_killed_starter(data_dir: Path) -> None:
    """The process that started it may die first; the other clients must not notice."""
    with AttachedProcess(data_dir) as starter:
        server = starter.server()
        with attach(data_dir) as handle, connect_to(handle) as connection:
            connection.set("kept", "1")
            starter.process.kill()
            starter.process.wait()
            assert connection.get("kept") == b"1"
            assert handle.pid == server


# ------------------------------------------------------------------ stopping


def test_the_server_stops_after_its_last_client_and_cleans_up(data_dir: Path) -> None:
    """No stray process, socket or lock: only the data, its version and the log."""
    attach(data_dir).close()
    wait_until(lambda: is_gone(data_dir), what="server and runtime files are gone")


def test_the_server_stops_when_its_last_user_is_killed(data_dir: Path) -> None:
    """A killed process cannot clean up, but the kernel releases its lock."""
    with AttachedProcess(data_dir) as client:
        client.server()
    wait_until(lambda: is_gone(data_dir), what="server and runtime files are gone")


def test_the_server_does_not_inherit_blocked_signals(data_dir: Path) -> None:
    """Daemons ignore or block signals, and their children inherit that."""
    with AttachedProcess(data_dir, ATTACH_WITH_SIGNALS_BLOCKED) as client:
        client.server()
    # a server that ignores SIGTERM would be killed after ten seconds
    wait_until(lambda: is_gone(data_dir), within=9, what="server and runtime files are gone")


def test_an_unreferenced_handle_keeps_nothing_alive(data_dir: Path) -> None:
    """A handle that was never closed is released by garbage collection."""
    attach(data_dir)
    wait_until(lambda: is_gone(data_dir), what="server and runtime files are gone")


def test_a_forked_child_keeps_the_server_that_its_parent_closed(data_dir: Path) -> None:
    """Worker children inherit the connection; it must not die under them."""
    with AttachedProcess(data_dir, FORK) as client:
        server = client.server()
        assert client.process.wait() == 0
        with attach(data_dir) as handle:
            assert handle.pid == server
        assert client.process.stdin is not None
        client.process.stdin.close()
        client.process.stdin = None
    wait_until(lambda: is_gone(data_dir), what="server and runtime files are gone")


def test_consecutive_commands_use_the_same_server(data_dir: Path) -> None:
    """A shell loop of `coordq enqueue` must not start a server for each iteration.

    This holds within `LINGER_S`, so the test tries again if the machine stalled for longer.
    """
    first, second, away_s = reattach(data_dir)
    while away_s >= watchdog.LINGER_S:
        first, second, away_s = reattach(data_dir)

    assert second == first


def reattach(data_dir: Path) -> tuple[int, int, float]:
    """The server's pid before and after, and the longest time it may have had no client."""
    with attach(data_dir) as first:
        left_at = time.monotonic()
    with attach(data_dir) as second:
        return first.pid, second.pid, time.monotonic() - left_at


def test_data_survives_a_restart(data_dir: Path) -> None:
    """Tasks must not be lost while no client is running."""
    with attach(data_dir) as handle, connect_to(handle) as connection:
        connection.set("kept", "1")
    wait_until(lambda: is_gone(data_dir), what="server and runtime files are gone")
    with attach(data_dir) as again, connect_to(again) as connection:
        assert connection.get("kept") == b"1"


@pytest.mark.long
def test_a_client_may_attach_while_the_server_stops(data_dir: Path) -> None:
    """The new client must get a server that keeps running."""
    for _ in range(3):
        attach(data_dir).close()
        wait_until(lambda: is_stopping(data_dir) or is_gone(data_dir), what="the server stops")
        with attach(data_dir) as handle, connect_to(handle) as connection:
            assert connection.ping()
            assert handle.pid in processes_of(data_dir)


def test_closing_twice_is_fine_and_a_closed_handle_starts_nothing(data_dir: Path) -> None:
    """Cleaning up in two places is common; a server that this started again would be a leak."""
    handle = attach(data_dir)
    handle.close()
    handle.close()
    with raises_code("embedded-server-failed", match="was closed"):
        ensure(handle)


# ------------------------------------------------------------------ crashes


def test_a_killed_server_comes_back_at_the_same_socket_with_its_data(data_dir: Path) -> None:
    """A `kill -9` of Redis costs nothing that was written out."""
    with attach(data_dir) as handle, connect_to(handle) as connection:
        dead, place = handle.pid, handle.socket
        connection.set("kept", "1")
        kill_server(handle)
        ensure(handle)
        assert handle.pid != dead
        assert handle.socket == place
        assert connection.get("kept") == b"1"


def test_clients_that_find_the_server_dead_start_only_one(data_dir: Path) -> None:
    """Every client of a fleet notices at the same moment."""
    handles = [attach(data_dir) for _ in range(8)]
    kill_server(handles[0])
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(ensure, handles))
    assert len({handle.pid for handle in handles}) == 1
    wait_until(lambda: len(processes_of(data_dir)) == 2, what="the dead server's watchdog is gone")
    for handle in handles:
        handle.close()


def test_ensure_leaves_a_living_server_alone(data_dir: Path) -> None:
    """A connection can be lost without the server having died."""
    with attach(data_dir) as handle:
        before = handle.pid
        ensure(handle)
        assert handle.pid == before


def test_a_server_started_again_stops_with_its_last_user_too(data_dir: Path) -> None:
    """The second server needs a watchdog just as the first did."""
    with attach(data_dir) as handle:
        kill_server(handle)
        ensure(handle)
    wait_until(lambda: is_gone(data_dir), what="server and runtime files are gone")


def test_a_server_killed_after_its_last_user_left_leaves_nothing_behind(data_dir: Path) -> None:
    """There is nobody left to clean up but the watchdog."""
    handle = attach(data_dir)
    handle.close()
    with contextlib.suppress(ProcessLookupError):  # it stops by itself soon
        os.kill(handle.pid, signal.SIGKILL)
    wait_until(lambda: is_gone(data_dir), what="runtime files are gone")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a child of its parent's end")
def test_a_killed_watchdog_stops_the_server_and_both_restart(data_dir: Path) -> None:
    """A server that nobody watches would stay for ever."""
    with attach(data_dir) as handle:
        alone = handle.pid
        os.kill(watchdog_of(data_dir, alone), signal.SIGKILL)
        wait_until(lambda: alone not in processes_of(data_dir), what="the server shut down")
        ensure(handle)
        assert len(processes_of(data_dir)) == 2
    wait_until(lambda: is_gone(data_dir), what="server and runtime files are gone")


def test_a_removed_directory_does_not_keep_the_server_alive(data_dir: Path) -> None:
    """`rm -rf` is how people uninstall."""
    with attach(data_dir):
        data_dir.rename(data_dir.with_name("elsewhere"))
    wait_until(lambda: not processes_of(data_dir), what="the server is gone")


def test_files_left_by_a_crash_do_not_prevent_a_start(data_dir: Path) -> None:
    """There are stale locks, a dead socket, and a pid that now belongs to another process."""
    data_dir.mkdir(0o700)
    for name in (watchdog.START, watchdog.CLIENTS, watchdog.SERVER):
        (data_dir / name).write_text(f"{os.getpid()}\n")
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(os.fspath(data_dir / watchdog.SOCKET))
    with attach(data_dir) as handle, connect_to(handle) as connection:
        assert connection.ping()
        assert handle.pid != os.getpid()


def test_a_half_written_last_command_does_not_stop_the_server(data_dir: Path) -> None:
    """Power fails in the middle of a write; everything before it is good."""
    with attach(data_dir) as handle, connect_to(handle) as connection:
        connection.set("kept", "1")
        kill_server(handle)
        [tail] = [*data_dir.glob("appendonlydir/*.incr.aof"), *data_dir.glob("appendonly.aof")]
        with tail.open("ab") as file:
            file.write(b"*3\r\n$3\r\nSET\r\n$4\r\nlo")
        ensure(handle)
        assert connection.get("kept") == b"1"
        assert connection.get("lo") is None
