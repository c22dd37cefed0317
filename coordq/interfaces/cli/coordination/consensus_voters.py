"""`coordq consensus up`, `init` and `dev`: run voters, and make a store of them."""

from __future__ import annotations

import signal
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coordq import settings
from coordq.errors import InvalidOption, InvalidURL, Refused, VoterFailed
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.coordination.consensus_option import (
    consensus_option,
    consensus_url,
    required_consensus_url,
    timeout_option,
)
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.views.table import print_text

if TYPE_CHECKING:
    from coordq.engine.consensus.store_url import StoreURL
    from coordq.engine.consensus.voter_process import VoterProcess

LOOPBACK: Final = "127.0.0.1"
DEFAULT_PORT: Final = 7379
DEV_VOTERS: Final = 3
FORM_TIMEOUT_S: Final = 60
_CHECK_EVERY_S: Final = 0.2
_DIRECTORY: Final = click.Path(file_okay=False, path_type=Path)
_EMPTY: Final = (
    "This voter is empty, and does not vote until it is added to a store.",
    "  For a new store, start all its voters, then run once: coordq consensus init",
    "  If it has lost its data:   coordq consensus replace {address} {address}",
    "  In place of another voter: coordq consensus replace OLD {address}",
)


@click.command("up", cls=CLICommand)
@option("--bind HOST:PORT", "Where it listens.", default=f"{LOOPBACK}:{DEFAULT_PORT}")
@option("--data-dir PATH", "Default: coordq/voter-PORT in your data directory.", type=_DIRECTORY)
@consensus_option
def up_command(cli: GlobalOptions, *, bind: str, data_dir: Path | None) -> None:
    """Run one voter on this machine, until Ctrl-C or SIGTERM.

    With the same directory it is the same voter again. Beyond loopback it needs a password in
    COORDQ_CONSENSUS_PASSWORD. From the store's URL it takes only the password and TLS files.
    """
    from coordq.engine.consensus.store_url import parse_address, split_address
    from coordq.engine.consensus.voter_process import VoterProcess
    from coordq.engine.embedded_data_dir import default_path

    address = parse_address(bind, "quorum")
    host, port = split_address(address)
    url = _quorum_url(consensus_url(cli) or f"quorum://{address}")
    if url.username not in {"", "default"}:
        raise InvalidURL("This voter has no named users: remove the user from the address.")
    if url.tls and not {"ssl_ca_certs", "ssl_certfile", "ssl_keyfile"} <= set(url.tls_files):
        raise InvalidURL("A voter with TLS needs ssl_ca_certs, ssl_certfile and ssl_keyfile.")
    directory = data_dir or default_path().with_name(f"voter-{port}")
    voter = VoterProcess(
        directory, host=host, port=port, password=url.password, tls_files=url.tls_files
    )
    with _until_signal(), voter:
        if empty := voter.is_empty:
            public = address if host.strip("0.:") else f"THIS_HOST:{port}"
            print_text(*(line.format(address=public) for line in _EMPTY), err=True)
        cli.print(
            {"bind": address, "data_dir": str(voter.directory), "pid": voter.pid, "empty": empty},
            f"voter listens on {address}; its data is in {voter.directory}",
        )
        _watch([voter])


@click.command("init", cls=CLICommand)
@consensus_option
@timeout_option(FORM_TIMEOUT_S)
def init_command(cli: GlobalOptions, *, timeout: float) -> None:
    """Make a store of the empty voters in a quorum:// address.

    It waits until all of them answer. Run it once; repeating it changes nothing.
    """
    url = _quorum_url(required_consensus_url(cli))
    voters = _form_store(url, timeout)
    shown = url.with_addresses(voters).shown
    cli.print({"url": shown, "voters": voters}, f"{shown} is a store of {len(voters)} voters")


@click.command("dev", cls=CLICommand)
@option(
    "--port PORT",
    f"The first of three ports; 0: any. Default: as last time, or {DEFAULT_PORT}.",
    type=click.IntRange(0, 65533),
)
@option("--data-dir PATH", "Default: beside the project's private Redis.", type=_DIRECTORY)
def dev_command(cli: GlobalOptions, *, port: int | None, data_dir: Path | None) -> None:
    """Run three voters on this machine for development, and print their address.

    They keep their data for the next start. Kill one to see the others go on.
    """
    from coordq.engine.consensus.voter_process import VoterProcess
    from coordq.engine.embedded_data_dir import default_path

    directory = data_dir or Path(f"{default_path()}-voters")
    ports_file = directory / "ports"
    ports = _dev_ports(ports_file, port)
    url = "quorum://" + ",".join(f"{LOOPBACK}:{one}" for one in ports)
    password = settings.get("CONSENSUS_PASSWORD") or ""
    with _until_signal(), ExitStack() as running:
        voters = [
            running.enter_context(VoterProcess(directory / str(n), port=one, password=password))
            for n, one in enumerate(ports, 1)
        ]
        if not ports_file.exists():
            ports_file.write_text(" ".join(map(str, ports)))
        try:
            _form_store(_quorum_url(url), FORM_TIMEOUT_S)
        except Refused as error:  # a voter has lost its data; replacing it needs all running
            print_text(str(error), err=True)
        pids = [voter.pid for voter in voters]
        cli.print({"url": url, "data_dir": str(directory), "pids": pids}, url)
        print_text(
            f"Three voters run as processes {', '.join(map(str, pids))}, with data in {directory}.",
            "Ctrl-C ends them. In another terminal:",
            f"  export COORDQ_CONSENSUS={url}",
            err=True,
        )
        _watch(voters)


def _dev_ports(file: Path, first: int | None) -> list[int]:
    """Returns the ports of the last start, which the voters have stored, or else new ones."""
    if file.exists():
        words = file.read_text(errors="replace").split()
        ports = [int(word) for word in words if word.isdecimal()]
        if len(ports) != DEV_VOTERS:
            raise VoterFailed(f"{file} does not hold three ports. Delete it.", path=str(file))
        if first and first != ports[0]:
            raise InvalidOption(
                f"The voters in {file.parent} begin at port {ports[0]}. Leave out --port, or give "
                "another --data-dir.",
                option="port",
            )
        return ports
    if first != 0:
        return [(first or DEFAULT_PORT) + offset for offset in range(DEV_VOTERS)]
    with ExitStack() as probes:
        return [
            probes.enter_context(socket.create_server((LOOPBACK, 0))).getsockname()[1]
            for _ in range(DEV_VOTERS)
        ]


def _quorum_url(text: str) -> StoreURL:
    from coordq.engine.consensus.store_url import parse_store_url

    url = parse_store_url(text)
    if url.kind != "quorum":
        raise InvalidURL(f"{url} is started with etcd's own tools. Give a quorum:// address.")
    return url


def _form_store(url: StoreURL, timeout_s: float) -> list[str]:
    """Makes a store unless there is one; returns the addresses of its voters."""
    import asyncio

    from coordq.engine.consensus.voter_group import form_store

    return [voter.address for voter in asyncio.run(form_store(url, timeout_s=timeout_s)).voters]


def _watch(voters: list[VoterProcess]) -> None:
    """Reports each voter that ends. Raises VoterFailed for the last."""
    while True:
        time.sleep(_CHECK_EVERY_S)
        for voter in list(voters):
            try:
                voter.check_running()
            except VoterFailed as error:
                voters.remove(voter)
                if not voters:
                    raise
                print_text(str(error), err=True)


@contextmanager
def _until_signal() -> Iterator[None]:
    """Ends the block without an error at Ctrl-C, SIGTERM, or SIGHUP unless nohup ignores it."""
    with suppress(KeyboardInterrupt), ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) != signal.SIG_IGN:
                before = signal.signal(number, signal.default_int_handler)
                handlers.callback(signal.signal, number, before)
        yield
