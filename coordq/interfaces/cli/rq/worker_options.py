"""The options `--rq...` of `coordq worker`, and those of `rq worker` that people paste."""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from coordq.base import settings
from coordq.interfaces.cli.click_base import CLICommand, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions

if TYPE_CHECKING:
    from coordq.work.worker.rq_settings import RQSettings

RQ_DEFAULT_URL: Final = "redis://localhost:6379"
DRAIN_TIMEOUT_S: Final = 86_400.0
"""The longest there is: `rq worker` waits for its job without a limit."""
_NOT_WITH_RQ: Final = {
    "concurrency": "each process runs one job at a time; use --processes",
    "threads": "each process runs one job at a time; use --processes",
    "queues": "name RQ's queues after --rq",
    "reload": "each job imports its function anew",
}
_FIELDS: Final = {"exception_handler": "exception_handlers", "result_ttl": "result_ttl_s"}

rq_options = option_group(
    option(
        "--rq QUEUES",
        "Run the jobs of these RQ queues, such as high,default; the first is emptied first. "
        "--url then defaults to COORDQ_URL, the Redis of a Django or Flask project, RQ_REDIS_URL "
        "or redis://localhost:6379, and --drain-timeout to a day. The scheduler is always on.",
    ),
    option(
        "--rq-django SETTINGS",
        "Set up this django-rq project. Default: DJANGO_SETTINGS_MODULE.",
        default="",
    ),
    option(
        "--rq-flask APP", "Run jobs in this Flask-RQ application. Default: FLASK_APP.", default=""
    ),
    option("--rq-fair", "Take from RQ's queues in turn (round robin).", is_flag=True),
    option("--rq-attempts N", "Start a job at most N times if it is killed.", type=int, default=3),
    option("--rq-serializer PATH", "json, or a dotted path. Default: pickle.", default=""),
    option("--rq-preload MODULE", "Import this module once, before the first job.", multiple=True),
    option("--rq-exception-handler PATH", "As in rq worker.", multiple=True),
    option("--rq-job-class PATH", "As in rq worker.", default=""),
    option("--rq-queue-class PATH", "As in rq worker.", default=""),
    option("--rq-worker-class PATH", "Such as rq.SimpleWorker, which does not fork.", default=""),
    option(
        "--rq-result-ttl SECONDS",
        "How long results are kept if a job sets no result_ttl.",
        type=int,
        default=500,
    ),
)


def take_rq_settings(options: dict[str, Any], targets: tuple[str, ...]) -> RQSettings | None:
    """Remove the options for RQ, and adapt the others to them; None without --rq.

    Raises UsageError for options that do not go together.
    """
    from coordq.work.worker.rq_settings import RQSettings

    queues = options.pop("rq")
    own = {name: options.pop(name) for name in list(options) if name.startswith("rq_")}
    if queues is None:
        for name in filter(_is_given, own):
            raise click.UsageError(f"--{name.replace('_', '-')} needs --rq QUEUES.")
        return None
    if targets:
        raise click.UsageError(
            f"--rq takes no TARGETS, and got {targets[0]!r}. Separate RQ's queues by commas, as in "
            "--rq high,default. Agents need a worker of their own; --rq-preload imports a module."
        )
    for name in filter(_is_given, _NOT_WITH_RQ):
        raise click.UsageError(f"--{name} does not go with --rq: {_NOT_WITH_RQ[name]}.")
    options["concurrency"] = 1
    if not _is_given("drain_timeout"):
        options["drain_timeout"] = DRAIN_TIMEOUT_S
    unprefixed = {name.removeprefix("rq_"): value for name, value in own.items()}
    fields = {_FIELDS.get(name, name): value for name, value in unprefixed.items()}
    if fields["django"]:
        settings.django_settings_module(fields["django"])
    elif not fields["flask"]:
        fields["django"] = settings.django_settings_module() if find_spec("django") else ""
        fields["flask"] = settings.flask_app() if find_spec("flask_rq") else ""
    return RQSettings(tuple(name.strip() for name in queues.split(",")), **fields)


def _is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) != ParameterSource.DEFAULT


def url_for_rq(cli: GlobalOptions, rq: RQSettings) -> str:
    """The address of Redis: coordq's if one is set, else the one that RQ's worker would use."""
    url = cli.url
    if url is None and (settings.get("URL") or settings.is_empty("URL")):
        url = settings.get("URL", "")
    if rq.django or rq.flask:
        from coordq.integrations.rq.requirements import ask_project

        url = ask_project(rq, url, cli.namespace)
    return url if url is not None else (settings.rq_url() or RQ_DEFAULT_URL)


_SAME_MEANING: Final = {
    "-u": "--url",
    "--serializer -S": "--rq-serializer",
    "--job-class -j": "--rq-job-class",
    "--queue-class": "--rq-queue-class",
    "--worker-class -w": "--rq-worker-class",
    "--exception-handler": "--rq-exception-handler",
    "--results-ttl": "--rq-result-ttl",
    "--settings": "--rq-django",
    "--app -A": "--rq-flask",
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
    "--path -P --pythonpath": "set PYTHONPATH",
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
    """Returns our words for an argument of `rq worker`: itself, its equivalent, or none."""
    name, equals, value = word.partition("=")
    if hint := _look_up(name, _HINTS):
        raise click.UsageError(f"{name} does not go with --rq: {hint}.", ctx)
    ours = _look_up(name, _SAME_MEANING)
    if ours is None:
        return [word]
    return [ours + equals + value] if ours else []


def _look_up(name: str, table: dict[str, str]) -> str | None:
    return next((text for names, text in table.items() if name in names.split()), None)
