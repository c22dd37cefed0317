"""`coordq worker`, and what `coordq rq worker` shares with it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand, option, option_group
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.global_options import Function, GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, PAIR, QUEUES
from coordq.interfaces.cli.shared_options import PROCESS_SECTIONS, process_options, worker_targets

_EXAMPLES: Final = """\b
Examples:
  coordq worker ./workers --processes 4
  coordq worker app.tasks:agent --queues critical:5,default --reload
"""
WORKER_SECTIONS: Final = {
    "Stops and restarts": (
        "--drain-timeout --max-tasks-per-child --max-rss --stall-after --stall-policy "
        "--heartbeat-interval --lease"
    ),
    **PROCESS_SECTIONS,
}
_SECTIONS: Final = {
    "Everyday options": (
        "--processes --concurrency --threads --max-cached-runs --queues --burst --reload --preload"
    ),
    **WORKER_SECTIONS,
}

_FIELDS: Final = {
    "label": "labels",
    "heartbeat_interval": "beat_s",
    "max_tasks_per_child": "max_tasks",
    "lease": "lease_s",
    "max_rss": "max_rss_mb",
    "drain_timeout": "drain_timeout_s",
    "stall_after": "stall_after_s",
}
"""Maps option names to `WorkerSettings` fields, where the two differ."""

worker_options = option_group(
    option("--processes -p", "Number of child processes.", type=int, default=1),
    option("--label", "Metadata shown in lists.", multiple=True, type=PAIR),
    option("--heartbeat-interval", "Time between heartbeats.", type=DURATION, default="2s"),
    option(
        "--lease",
        "Other workers take over a worker's tasks after this time without a heartbeat. Default: 5 "
        "heartbeat intervals.",
        type=DURATION,
        default=0.0,
    ),
    option("--burst -b", "Exit when no task is ready or running.", is_flag=True),
    option(
        "--max-tasks-per-child N", "Restart a child process after N tasks.", type=int, default=0
    ),
    option("--max-rss MB", "Restart a child process above this memory.", type=float, default=0.0),
    option(
        "--stall-after",
        "Report a child process whose event loop is blocked for this time.",
        type=DURATION,
        default="10s",
    ),
    option(
        "--stall-policy",
        "kill: also kill a child process that is blocked for twice --stall-after.",
        choices=("report", "kill"),
        default="report",
    ),
    option(
        "--release NAME",
        "The version of your code, for the history and its charts. Default: a hash of the code.",
        envvar="COORDQ_RELEASE",
        default="",
    ),
    option(
        "--log-tasks/--no-log-tasks",
        "Log a line for each task that ends. Default: on.",
        default=True,
    ),
    consensus_option,
    process_options,
)


def drain_option(default: str) -> Callable[[Function], Function]:
    """Returns the option --drain-timeout with this default."""
    text = "How long to wait for running tasks after SIGTERM."
    return option("--drain-timeout", text, type=DURATION, default=default)


@click.command("worker", cls=CLICommand, sections=_SECTIONS, epilog=_EXAMPLES)
@click.argument("targets", nargs=-1, envvar="COORDQ_WORKER_TARGETS")
@option("--concurrency -c", "Tasks that a child process runs at once.", type=int, default=16)
@option("--threads", "Threads for blocking code. Default: --concurrency.", type=int, default=0)
@option(
    "--queues -q",
    "Queues in strict order (a,b), or with weights (a:3,b:1). By default, all queues that the "
    "targets use take turns.",
    type=QUEUES,
    default=(),
)
@option("--reload", "Restart the child processes when a file changes.", is_flag=True)
@option("--preload", "Import the application once, and fork new processes from it.", is_flag=True)
@option(
    "--max-cached-runs N",
    "Waiting tasks that a child process keeps in memory, so that they need no replay.",
    type=int,
    default=200,
)
@drain_option("30s")
@worker_options
def worker_command(cli: GlobalOptions, *, targets: tuple[str, ...], **options: Any) -> None:
    """Start a worker that runs tasks.

    TARGETS are the files, folders or modules that define agents, optionally with :object. The
    default is ./workers, or with DJANGO_SETTINGS_MODULE the Django project. The first SIGTERM or
    Ctrl-C lets running tasks finish; the second one interrupts them, and other workers run them
    again.
    """
    export_consensus_url(cli)
    start_worker(cli, targets=worker_targets(targets), url=cli.url, **options)


def start_worker(cli: GlobalOptions, **options: Any) -> None:
    """Runs a worker with these options and settings, and exits with its code."""
    from coordq.work.worker.settings import WorkerSettings
    from coordq.work.worker.worker import run_until_stopped

    fields = {_FIELDS.get(name, name): value for name, value in options.items()}
    fields["labels"] = dict(fields["labels"])
    fields["program"] = click.get_current_context().find_root().info_name
    settings = WorkerSettings(namespace=cli.namespace, **fields)
    raise click.exceptions.Exit(run_until_stopped(settings))
