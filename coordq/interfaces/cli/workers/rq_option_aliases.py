"""The options of `rq worker` and `rq worker-pool` that people paste behind `coordq worker --rq`."""

from __future__ import annotations

from typing import Final

import click

from coordq import settings
from coordq.interfaces.cli.click_base import CLICommand

_SAME_MEANING: Final = {
    "-u": "--url",
    "--serializer -S": "--rq-serializer",
    "--job-class -j": "--rq-job-class",
    "--queue-class": "--rq-queue-class",
    "--worker-class -w": "--rq-worker-class",
    "--exception-handler": "--rq-exception-handler",
    "--results-ttl": "--rq-result-ttl",
    "--num-workers": "--processes",
    "--verbose -v": "--log-level=debug",
    "--quiet": "--log-level=warning",
    "--with-scheduler -s": "",  # it is always on
}
_HINTS: Final = {
    "-n": "use --name for a name, or --processes for the size of a pool",
    "-q": "use --quiet for less output, and name RQ's queues after --rq",
    "-c": "use --processes for more jobs at once, or --rq-preload to import a module of settings",
    "--config": "give its settings as options; --rq-preload MODULE imports it, but reads none",
    "--path -P": "set PYTHONPATH",
    "--dequeue-strategy -ds": "use --rq-fair to take from the queues in turn",
    "--max-jobs": "--max-tasks-per-child N replaces the process, and the worker goes on",
    "--max-idle-time": "--burst ends the worker as soon as no job is left",
    "--logging_level --logging-level -l": "use --log-level debug, info, warning or error",
    "--date-format": "leave it out, or use --log-format json",
    "--worker-ttl --job-monitoring-interval": "--lease says when a dead worker's job runs again",
    "--maintenance-interval --disable-default-exception-handler -d": (
        "set it in a subclass of rq.Worker, and name that with --rq-worker-class"
    ),
    "--disable-job-desc-logging": "--log-level warning leaves out the lines that start each job",
    "--connection-class": "the URL decides: redis://, rediss://, unix:// or redis+sentinel://",
    "--pid": "leave it out; the first line of the log has the process id",
}


class CommandWithRQAliases(CLICommand):
    """With --rq it takes RQ's options that mean the same here, and has a hint for the others."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. Raises UsageError."""
        if settings.get("WORKER_RQ") or any(word.partition("=")[0] == "--rq" for word in args):
            args = [new for word in args for new in _translate(word, ctx)]
        elif "--with-scheduler" in args:
            raise click.UsageError("--with-scheduler needs --rq QUEUES.", ctx)
        return super().parse_args(ctx, args)


def _translate(word: str, ctx: click.Context) -> list[str]:
    name, equals, value = word.partition("=")
    if hint := _look_up(name, _HINTS):
        raise click.UsageError(f"{name} does not go with --rq: {hint}.", ctx)
    ours = _look_up(name, _SAME_MEANING)
    if ours is None:
        return [word]
    return [ours + equals + value] if ours else []


def _look_up(name: str, table: dict[str, str]) -> str | None:
    return next((text for names, text in table.items() if name in names.split()), None)
