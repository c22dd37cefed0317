"""The options `--rq...` of `coordq worker`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click
from click.core import ParameterSource

from coordq import settings
from coordq.interfaces.cli.click_base import option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions

if TYPE_CHECKING:
    from coordq.runtime.worker.rq_settings import RQSettings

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
        "--url then defaults to COORDQ_URL, RQ_REDIS_URL or redis://localhost:6379, and "
        "--drain-timeout to a day. The scheduler is always on.",
    ),
    option("--rq-fair", "Take from RQ's queues in turn (round robin).", is_flag=True),
    option("--rq-attempts N", "Start a job at most N times if it is killed.", type=int, default=3),
    option("--rq-serializer PATH", "json, or a dotted path. Default: pickle.", default=""),
    option("--rq-preload MODULE", "Import it once, before the first job.", multiple=True),
    option("--rq-exception-handler PATH", "As in rq worker.", multiple=True),
    option("--rq-job-class PATH", "As in rq worker.", default=""),
    option("--rq-queue-class PATH", "As in rq worker.", default=""),
    option("--rq-worker-class PATH", "Such as rq.SimpleWorker, which does not fork.", default=""),
    option("--rq-result-ttl SECONDS", "For jobs without a result_ttl.", type=int, default=500),
)


def take_rq_settings(options: dict[str, Any], targets: tuple[str, ...]) -> RQSettings | None:
    """Remove the options for RQ, and adapt the others to them; None without --rq.

    Raises UsageError for options that do not go together.
    """
    from coordq.runtime.worker.rq_settings import RQSettings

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
    fields = {_FIELDS.get(name[3:], name[3:]): value for name, value in own.items()}
    return RQSettings(tuple(name.strip() for name in queues.split(",")), **fields)


def _is_given(name: str) -> bool:
    return click.get_current_context().get_parameter_source(name) != ParameterSource.DEFAULT


def url_for_rq(cli: GlobalOptions) -> str | None:
    """The address of Redis: coordq's if one is set, else the one that `rq worker` would use."""
    if cli.url is not None or settings.get("URL") or settings.is_empty("URL"):
        return cli.url
    return settings.rq_url() or RQ_DEFAULT_URL
