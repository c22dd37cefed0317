"""`coordq worker`, and what `coordq rq worker` shares with it."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.process_options import PROCESS_SECTIONS, settings_options, take_settings
from coordq.interfaces.cli.shared_options import worker_targets
from coordq.work.worker.settings import WorkerSettings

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


@click.command("worker", cls=CLICommand, sections=_SECTIONS, epilog=_EXAMPLES)
@click.argument("targets", nargs=-1, envvar="COORDQ_WORKER_TARGETS")
@settings_options(WorkerSettings)
@consensus_option
def worker_command(cli: GlobalOptions, *, targets: tuple[str, ...], **options: Any) -> None:
    """Start a worker that runs tasks.

    TARGETS are the files, folders or modules that define agents, optionally with :object. The
    default is ./workers, or with DJANGO_SETTINGS_MODULE the Django project. The first SIGTERM or
    Ctrl-C lets running tasks finish; the second one interrupts them, and other workers run them
    again.
    """
    export_consensus_url(cli)
    start_worker(cli, options, targets=worker_targets(targets), url=cli.url)


def start_worker(cli: GlobalOptions, options: dict[str, Any], **fields: Any) -> None:
    """Runs a worker with a command's options and further settings, and exits with its code."""
    from coordq.work.worker.worker import run_until_stopped

    fields |= take_settings(WorkerSettings, options)
    fields["program"] = click.get_current_context().find_root().info_name
    settings = WorkerSettings(namespace=cli.namespace, **fields)
    raise click.exceptions.Exit(run_until_stopped(settings))
