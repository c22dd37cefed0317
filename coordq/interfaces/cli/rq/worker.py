"""`coordq rq worker`, which also accepts the common options of `rq worker`."""

from __future__ import annotations

from importlib.util import find_spec
from typing import Any, Final

import click

from coordq.base import settings
from coordq.interfaces.cli.click_base import CLICommand, CLIGroup
from coordq.interfaces.cli.consensus_option import consensus_option, export_consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.process_options import settings_options, take_settings
from coordq.interfaces.cli.work.worker import WORKER_SECTIONS, start_worker
from coordq.work.process.settings import DAY_S
from coordq.work.worker.rq_settings import RQSettings
from coordq.work.worker.settings import WorkerSettings

RQ_DEFAULT_URL: Final = "redis://localhost:6379"
_EXAMPLES: Final = """\b
Examples:
  coordq rq worker high default --processes 4
  coordq rq worker default --django mysite.settings
"""
_SECTIONS: Final = {
    "Everyday options": "--processes --burst --django --flask --preload --fair --attempts",
    "As in rq worker": (
        "--serializer --exception-handler --job-class --queue-class --worker-class --result-ttl"
    ),
    **WORKER_SECTIONS,
}
_ONLY_FOR_TASKS: Final = (
    "concurrency",
    "threads",
    "queues",
    "reload",
    "preload",
    "max_cached_runs",
)
"""The settings of a worker that do not apply to RQ's jobs."""
_SAME_MEANING: Final = {
    "-u": "--url",
    "--results-ttl": "--result-ttl",
    "--settings": "--django",
    "--app -A": "--flask",
    "--num-workers": "--processes",
    "--verbose -v": "--log-level=debug",
    "--quiet": "--log-level=warning",
    "--with-scheduler -s": "",  # The scheduler is always on.
}
_HINTS: Final = {
    "-n": "use --name for a name, or --processes for the size of a pool",
    "-q": "use --quiet for less output, and give the queues as arguments",
    "--queues": "give the queues as arguments",
    "--concurrency --threads": "each process runs one job at a time; use --processes",
    "--reload": "each job imports its function again",
    "-c": "use --processes for more jobs at once, or --preload to import a module of settings",
    "--config": "give its settings as options; --preload MODULE imports it, but reads none",
    "--path -P --pythonpath": "set PYTHONPATH",
    "--dequeue-strategy -ds": "use --fair to take from the queues in turn",
    "--max-jobs": "--max-tasks-per-child N replaces the process, and the worker continues",
    "--max-idle-time": "--burst ends the worker as soon as no job is left",
    "--logging_level --logging-level -l": "use --log-level debug, info, warning or error",
    "--date-format": "leave it out, or use --log-format json",
    "--worker-ttl --job-monitoring-interval": "--lease says when a dead worker's job runs again",
    "--maintenance-interval --disable-default-exception-handler -d": (
        "set it in a subclass of rq.Worker, and name that with --worker-class"
    ),
    "--disable-job-desc-logging": "--log-level warning leaves out the lines that start each job",
    "--connection-class": "the URL decides: redis://, rediss://, unix:// or redis+sentinel://",
    "--sentry-dsn": "call sentry_sdk.init in a module, and name that with --preload",
    "--pid": "leave it out; the first line of the log has the process id",
}

rq_command = CLIGroup("rq", help="Run the jobs of an existing RQ application.", epilog=_EXAMPLES)


class CommandWithRQAliases(CLICommand):
    """A command that translates RQ's options to coordq's, or explains what to use instead."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments. Raises UsageError."""
        return super().parse_args(ctx, [new for word in args for new in _translate(word, ctx)])


def _translate(word: str, ctx: click.Context) -> list[str]:
    """Translates one `rq worker` argument. Returns an empty list if the argument is ignored."""
    name, equals, value = word.partition("=")
    if hint := _look_up(name, _HINTS):
        raise click.UsageError(f"{name} is not supported: {hint}.", ctx)
    ours = _look_up(name, _SAME_MEANING)
    if ours is None:
        return [word]
    return [ours + equals + value] if ours else []


def _look_up(name: str, table: dict[str, str]) -> str | None:
    return next((text for names, text in table.items() if name in names.split()), None)


@rq_command.command("worker", cls=CommandWithRQAliases, sections=_SECTIONS, epilog=_EXAMPLES)
@click.argument("queues", nargs=-1, envvar="COORDQ_RQ_WORKER_QUEUES")
@settings_options(RQSettings)
# The drain timeout defaults to its maximum, because `rq worker` waits for its job indefinitely.
@settings_options(WorkerSettings, without=_ONLY_FOR_TASKS, drain_timeout_s=DAY_S)
@consensus_option
def rq_worker(cli: GlobalOptions, **options: Any) -> None:
    """Start a worker that runs RQ's jobs, in place of `rq worker`.

    QUEUES are RQ's queues in order of priority; the default is `default`. Each process runs one job
    at a time, and the scheduler is always on.

    --url defaults to COORDQ_URL, the Redis of a Django or Flask project, RQ_REDIS_URL or
    redis://localhost:6379.

    \f
    **Versions.** The extra `rq` replaces an RQ older than 2.12 with the newest one, which lacks
    some older methods, such as `job.get_id()`. Installing coordq without this extra leaves your RQ
    as it is.

    **django-rq and Flask-RQ.** The worker takes the connection, the queues, the classes, the
    serializer and the exception handlers from django-rq's settings, unless you override them with
    options. All queues of one worker must be in the same database. A project that also has coordq's
    own tasks needs a second worker for them.

    If something has to happen before `django.setup()`, such as reading a `.env` file, put it into a
    module for `--preload`. If your project has its own `rqworker` command, coordq warns that it
    does not run it. Move what else that command does to such a module, or to your deploy script.

    **RQ's options.** Use `--processes 4` for `rq worker-pool -n 4`, and `--fair` for
    `--dequeue-strategy round_robin`. Instead of `--max-jobs`, `--max-tasks-per-child` replaces the
    process. Instead of `--config` or a script that sets up Sentry, `--preload` imports a module,
    but reads no settings from it.

    Each job runs in a fork, so preload modules that are slow to import. Do not open connections in
    such a module, because all jobs would share them.

    A `--worker-class` must extend RQ's methods by calling the inherited ones, and cannot change how
    jobs are taken or stopped. The worker rejects other classes, such as `SpawnWorker` and
    `HerokuWorker`, and names the method.

    **Running jobs.** A process takes a job only when it is free, and holds it under a lease. A
    killed job starts again without using its `Retry`, and a worker that has lost its job cannot
    store a result. `job_timeout` also ends a job that is stuck in C code. The first SIGTERM lets
    the job finish, and a second one puts it back in its queue.

    A job continues while Redis does not answer, and is killed if Redis then says that another
    worker has taken it over. While Redis is at `maxmemory`, no job starts or ends, and jobs wait
    without using an attempt.

    RQ's jobs are pickles, so anyone who can write to Redis can run code on your workers, as with
    `rq worker`.

    **Inspecting jobs.** Use RQ's own tools to see waiting jobs and results. coordq's commands and
    its dashboard do not read RQ's jobs, and do not accept their IDs.

    Each run of a job is a task named `rq.job`, in the queue `rq:` followed by the name of RQ's
    queue. So `coordq list --queue rq:default` lists the runs, and `coordq show` prints the ID of
    the job among a run's arguments. `coordq cancel` with the ID of a running task stops its job.
    You can run a failed job again with `rq requeue`, or with `coordq retry` and the ID of its task.

    `coordq queue pause rq:default` keeps coordq's workers away from one queue, while `rq suspend`
    stops all workers. The backlog for autoscaling includes the jobs that wait in RQ's queues.

    **Going back to RQ.** If workers were killed instead of stopped, wait 10 seconds and run this
    command once with `--burst`, or RQ fails their jobs as abandoned.

    **Limitations.** A job's callbacks may run more than once, and a worker that is killed just
    after the commit loses the job's webhook. A scheduled job can be enqueued twice if one of RQ's
    own schedulers freezes for a minute. Jobs that `rq worker` takes follow RQ's rules.

    If no coordq worker comes back within 90 seconds of a crash, RQ may fail the job as abandoned
    and call its failure callback, even though the job runs again later.
    """  # noqa: D301 - click's markers
    export_consensus_url(cli)
    rq = take_rq_settings(options)
    start_worker(cli, options, targets=(), url=_redis_url(cli, rq), rq=rq, concurrency=1)


def take_rq_settings(options: dict[str, Any]) -> RQSettings:
    """Removes the RQ-specific entries from `options`, and returns them as `RQSettings`."""
    fields = take_settings(RQSettings, options)
    if fields["django"]:
        settings.django_settings_module(fields["django"])
    elif not fields["flask"]:
        fields["django"] = settings.django_settings_module() if find_spec("django") else ""
        fields["flask"] = settings.flask_app() if find_spec("flask_rq") else ""
    given = options.pop("queues") or ("default",)
    queues = ",".join(given).split(",")  # Also accept commas, like `coordq worker --queues`.
    return RQSettings(tuple(name.strip() for name in queues), **fields)


def _redis_url(cli: GlobalOptions, rq: RQSettings) -> str:
    """Returns coordq's Redis URL if one is set, or else the URL that RQ's worker would use."""
    url = cli.url
    if url is None and (settings.get("URL") or settings.is_empty("URL")):
        url = settings.get("URL", "")
    if rq.django or rq.flask:
        from coordq.integrations.rq.requirements import ask_project

        url = ask_project(rq, url, cli.namespace)
    return url if url is not None else (settings.rq_url() or RQ_DEFAULT_URL)
