"""`coordq consensus dev`: three members of etcd on this machine."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import click

from coordq.base import clock
from coordq.errors import CoordqError, InvalidOption
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import print_text

LOOPBACK: Final = "127.0.0.1"
DEFAULT_PORT: Final = 7379
"""The first port. It avoids etcd's usual 2379, where Debian's package starts a server."""
PORTS: Final = 6
"""The number of ports needed: a client port and a peer port for each of the three members."""
START_TIMEOUT_S: Final = 60
_CHECK_EVERY_S: Final = 0.2
_WATCHDOG: Final = ("/bin/sh", "-c", "trap '' HUP INT TERM; read -r line; kill -s KILL 0")
"""A shell command that kills its process group when its stdin closes.

This stops the etcd members even if `coordq consensus dev` itself is killed.
"""

Members = dict[Path, subprocess.Popen[bytes]]
"""The etcd processes, keyed by the paths of their log files."""


@click.command("dev", cls=CLICommand)
@option(
    "--port PORT",
    f"The first of six ports, or 0 for any. Default: the ports used last time, or {DEFAULT_PORT}.",
    type=click.IntRange(0, 65536 - PORTS),
)
@option(
    "--data-dir PATH",
    "Folder for the members' data. Default: next to the project's private Redis.",
    type=click.Path(file_okay=False, path_type=Path),
)
def dev_command(cli: GlobalOptions, *, port: int | None, data_dir: Path | None) -> None:
    """Run three etcd members locally for development.

    This prints their address. Their data is kept between runs. Kill one member to see the other
    two continue.
    """
    from coordq.engine.embedded.data_dir import default_path

    program = shutil.which("etcd") or shutil.which("etcd", path=Path(sys.executable).parent)
    if program is None:
        raise _voter_failed(
            "There is no etcd on PATH. Install it with `apt install etcd-server` or `brew install "
            "etcd`, or from https://etcd.io/docs/latest/install/. On one machine you may not need "
            "it: without COORDQ_CONSENSUS, `client.consensus` uses the namespace's Redis."
        )
    directory = data_dir or Path(f"{default_path()}-etcd")
    with _until_signal(), ExitStack() as running:
        try:
            ports = _reserve_ports(directory, port)
            members = _start_members(program, directory, ports, running)
        except OSError as error:
            raise _voter_failed(
                f"etcd cannot start in {directory}: {error}. Is it running already?",
                path=str(directory),
            ) from error
        client_ports = ports[::2]
        url = "etcd://" + ",".join(f"{LOOPBACK}:{number}" for number in client_ports)
        _wait_until_ready(url, members)
        pids = [member.pid for member in members.values()]
        cli.print({"url": url, "data_dir": str(directory), "pids": pids}, url)
        print_text(
            f"etcd runs as processes {', '.join(map(str, pids))}, with data in {directory}.",
            "Ctrl-C stops them. In another terminal:",
            f"  export COORDQ_CONSENSUS={url}",
            err=True,
        )
        while True:
            time.sleep(_CHECK_EVERY_S)
            _report_ended(members)


def _reserve_ports(directory: Path, first: int | None) -> list[int]:
    """Returns the members' ports. Existing members must reuse the ports of their first start."""
    file = directory / "ports"
    if file.exists():
        ports = [int(word) for word in file.read_bytes().split() if word.isdigit()]
        if len(ports) != PORTS:
            raise _voter_failed(
                f"{file} does not hold six ports. Delete its folder.", path=str(file)
            )
        if first and first != ports[0]:
            raise InvalidOption(
                f"The members in {directory} begin at port {ports[0]}. Leave out --port, or give "
                "another --data-dir.",
                option="port",
            )
    elif first == 0:
        ports = [0] * PORTS
    else:
        start = first or DEFAULT_PORT
        ports = list(range(start, start + PORTS))
    # Check that the ports are free, or another server could answer in place of a member.
    with ExitStack() as probes:
        bound = [probes.enter_context(socket.create_server((LOOPBACK, port))) for port in ports]
        ports = [probe.getsockname()[1] for probe in bound]
    directory.mkdir(0o700, parents=True, exist_ok=True)
    file.write_text(" ".join(map(str, ports)))
    return ports


def _start_members(program: str, directory: Path, ports: list[int], running: ExitStack) -> Members:
    """Starts the etcd members.

    Closing `running` kills them, which is safe because etcd syncs every write to disk.
    """
    urls = [f"http://{LOOPBACK}:{port}" for port in ports]
    peers = {f"member-{number}": url for number, url in enumerate(urls[1::2], 1)}
    watchdog = running.enter_context(
        subprocess.Popen(_WATCHDOG, stdin=subprocess.PIPE, process_group=0)
    )
    members: Members = {}
    for (name, peer_url), client_url in zip(peers.items(), urls[::2], strict=True):
        command = [
            *(program, f"--name={name}", f"--data-dir={directory / name}"),
            *(f"--listen-client-urls={client_url}", f"--advertise-client-urls={client_url}"),
            *(f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"),
            "--initial-cluster=" + ",".join(map("=".join, peers.items())),
            *("--pre-vote=true", "--auto-compaction-retention=1h"),
        ]
        log = directory / f"{name}.log"
        with log.open("wb") as output:
            members[log] = running.enter_context(
                subprocess.Popen(command, stdout=output, stderr=output, process_group=watchdog.pid)
            )
        running.callback(members[log].kill)
    return members


def _wait_until_ready(url: str, members: Members) -> None:
    """Returns when a majority of the members answers. Raises CoordqError."""
    from coordq.coordination.consensus._sync.api import connect_consensus

    deadline = clock.monotonic() + START_TIMEOUT_S
    with connect_consensus(url) as store:
        while not store.status().has_majority:
            _report_ended(members)
            if clock.monotonic() > deadline:
                raise _voter_failed(f"etcd did not start in time. Read {min(members)}.")
            time.sleep(_CHECK_EVERY_S)


def _report_ended(members: Members) -> None:
    """Reports and removes members that have exited. Raises CoordqError if none are left."""
    for log in [log for log, member in members.items() if member.poll() is not None]:
        del members[log]
        message = f"etcd's {log.stem} has ended. Read {log}."
        if not members:
            raise _voter_failed(message, path=str(log))
        print_text(message, err=True)


@contextmanager
def _until_signal() -> Iterator[None]:
    """Lets Ctrl-C, SIGTERM or SIGHUP end the `with` block without an error.

    Under nohup, SIGHUP stays ignored.
    """
    with suppress(KeyboardInterrupt), ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                before = signal.signal(number, signal.default_int_handler)
                handlers.callback(signal.signal, number, before)
        yield


def _voter_failed(message: str, **facts: str) -> CoordqError:
    return CoordqError(message, code="voter-failed", **facts)
