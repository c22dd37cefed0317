"""`coordq dev`: Redis, a supervisor, a worker, the dashboard and a live view in one terminal.

The embedded Redis stops when nothing is connected to it. The live view stays connected, and so
keeps Redis running.
"""

from __future__ import annotations

import signal
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from coordq.base import settings
from coordq.base.background_tasks import BackgroundTasks
from coordq.errors import CoordqError, InvalidInput
from coordq.interfaces.cli.background_commands import (
    DRAIN_S,
    Process,
    relay,
    running,
    running_dashboard,
)
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.errors import INTERRUPTED
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import QUEUES
from coordq.interfaces.cli.shared_options import worker_targets
from coordq.interfaces.cli.views.table import on_terminal, print_text
from coordq.work.worker.settings import WeightedQueues, format_queues

if TYPE_CHECKING:
    from coordq._sync.client import Client

UPDATE_EVERY_S: Final = 1.0


@click.command("dev", cls=CLICommand)
@click.argument("targets", nargs=-1)
@option(
    "--processes -p",
    "Number of child processes of the worker.",
    type=click.IntRange(1, 64),
    default=1,
)
@option("--queues -q", "As for `coordq worker`. Default: all queues.", type=QUEUES, default=())
@consensus_option
def dev_command(
    cli: GlobalOptions, *, targets: tuple[str, ...], processes: int, queues: WeightedQueues
) -> None:
    """Run Redis, a supervisor and a worker for development, with a live view.

    The worker reloads when a file changes. TARGETS are the same as for `coordq worker`; the default
    is ./workers, or else the agents that come with coordq. With `coordq[web]` it also serves the
    dashboard, and prints its link. Press Ctrl-C to stop everything.
    """
    resolved = _find_targets(targets)
    export_consensus_url(cli)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    # All three processes use the Redis and the namespace of this command.
    chosen = {"COORDQ_URL": cli.url, "COORDQ_NAMESPACE": cli.namespace, "PYTHONUNBUFFERED": "1"}
    environment = settings.environment(**{name: value for name, value in chosen.items() if value})
    address = cli.client.engine.address
    command = ["worker", *resolved, "--reload"]
    command += ["--processes", str(processes), "--drain-timeout", f"{DRAIN_S:g}s"]
    # Pin the worker to this Redis and namespace. Otherwise the application's settings could move it
    # away from the supervisor and the dashboard.
    command += ["--namespace", cli.client.namespace]
    if "COORDQ_URL" not in environment:
        command += ["--url", address.url]
    if queues:
        command += ["--queues", format_queues(queues)]
    with (
        running(["supervisor"], environment) as supervisor,
        running(command, environment) as worker,
        running_dashboard(environment) as (dashboard, link),
    ):
        print_text(f"coordq dev: {', '.join(resolved)} on {address.shown}", err=True)
        print_text(f"Dashboard: {link}" if dashboard else link, err=True)
        same = " Give other commands the same --url and --namespace."
        print_text("Ctrl-C stops all." + (same if cli.url or cli.namespace else ""), err=True)
        code = _watch(worker, [supervisor, *filter(None, [dashboard])], cli.client)
    raise click.exceptions.Exit(code)


def _find_targets(targets: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the targets of the worker.

    Raises InvalidInput if a target does not exist. Unlike an error in the code, a wrong target
    would not be fixed by the automatic reload.
    """
    from coordq.work.worker.child.startup.loader import builtin_workers, source_files

    if not (targets or Path("workers").is_dir() or settings.django_settings_module()):
        return (str(builtin_workers()),)
    resolved = worker_targets(targets)
    for target in resolved:
        if not source_files([target]):
            raise InvalidInput(f"There is no file, folder or module {target!r} to run.")
    return resolved


def _interrupt(number: int, _frame: object) -> None:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that no process is left behind."""
    signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


def _watch(worker: Process, others: list[Process], client: Client) -> int:
    """Print the output of the processes, with a live view on a terminal. Returns the exit code.

    This returns when the worker exits. The other processes may exit earlier, because tasks run
    without them.
    """
    try:
        if on_terminal():
            _watch_live(worker, others, client)
        else:
            print_line = partial(print_text, err=True)
            for process in others:
                BackgroundTasks.start_thread(relay, process, print_line)
            relay(worker, print_line)
            # `relay` returns when the worker closes its output, which is shortly before the worker
            # exits.
            worker.wait()
    except KeyboardInterrupt:
        return INTERRUPTED
    code = worker.poll()
    if code:
        raise CoordqError(f"The worker ended with exit code {code}.")
    return 0


def _watch_live(worker: Process, others: list[Process], client: Client) -> None:
    from rich.live import Live

    from coordq.interfaces.cli.views.console import EscapingConsole
    from coordq.interfaces.cli.views.live import QUIT_KEYS, TerminalDashboard, keys_pressed

    dashboard = TerminalDashboard(client)
    screen = EscapingConsole()
    print_above = partial(screen.print, markup=False, soft_wrap=True)
    with keys_pressed() as key, Live(dashboard.draw(), console=screen, auto_refresh=False) as live:
        worker_output = BackgroundTasks.start_thread(relay, worker, print_above)
        for process in others:
            BackgroundTasks.start_thread(relay, process, print_above)
        while worker.poll() is None and key(UPDATE_EVERY_S) not in QUIT_KEYS:
            live.update(dashboard.draw(), refresh=True)
    if worker.poll() is not None:
        worker_output.join(1.0)
