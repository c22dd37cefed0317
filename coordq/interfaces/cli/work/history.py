"""`coordq history`: statistics for each task name, deploys, and the bounds of the history."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.durations import format_duration
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, SIZE, ParsedType
from coordq.interfaces.cli.views.rates import duration_text
from coordq.interfaces.cli.views.table import (
    Cell,
    Column,
    Columns,
    Fields,
    failure_count,
    print_json,
    print_table,
    print_text,
)
from coordq.interfaces.cli.views.tasks import time_and_age
from coordq.interfaces.text_format import format_number, format_size, format_time

if TYPE_CHECKING:
    from coordq.work.tasks.history.model import Deploy, HistoryInfo
    from coordq.work.tasks.history.stats import AttemptStats, Period, TaskNameStats

_EXAMPLES: Final = """\b
Examples:
  coordq history stats
  coordq history stats --period day --sort cost
  coordq history stats send_mail
  coordq history set --max-tasks 1000000 --max-bytes 256MB
"""


def _stats_columns(title: str) -> Columns[tuple[str, AttemptStats, str]]:
    """Returns the columns for a table whose rows are (label, statistics, note) tuples."""
    return (
        Column(title, lambda row: row[0]),
        Column("Runs", lambda row: row[1].runs, right=True),
        Column("Failed", lambda row: failure_count(row[1].failed), right=True),
        Column("Retries", lambda row: row[1].retries, right=True),
        Column("Median", lambda row: duration_text(row[1].median_ms), right=True),
        Column("p95", lambda row: duration_text(row[1].p95_ms), right=True, drop=1),
        Column("Cost", lambda row: f"{row[1].cost:,.10g}", right=True),
        Column("Note", lambda row: Cell(row[2], "yellow")),
    )


_DEPLOY_COLUMNS: Final[Columns[Deploy]] = (
    Column("Release", lambda deploy: deploy.release),
    Column("Deployed", lambda deploy: format_time(deploy.at_ms)),
)

history_command = CLIGroup(
    "history",
    help="Show statistics for each task name, list deploys, and set how long tasks are remembered.",
    epilog=_EXAMPLES,
)


@history_command.command("stats")
@click.argument("name", required=False)
@option("--period", "The last hour or the last day.", choices=("hour", "day"), default="hour")
@option("--sort", "Largest first.", choices=("runs", "errors", "duration", "cost"), default="runs")
def history_stats(cli: GlobalOptions, *, name: str | None, period: Period, sort: str) -> None:
    """Show the runs, failures, durations and cost of each task name.

    "Failed" counts dead letters, and "Retries" counts all other failed attempts. The note says if a
    task has become slower or fails more often with its latest release. With a NAME, that task's
    statistics are broken down by release and by minute or hour.

    "Runs" counts the attempts that have succeeded or ended with an error, and a task that has
    expired in its queue. An interruption is no error. The durations say how long workers held the
    task in one attempt, to within about 10 %, and "Cost" is what runs have reported with ctx.spend.
    Listeners are not tasks, so use the metrics for them.

    A task's latest release is compared with the one before it, as long as both have run it in the
    last day. It gets a note if its median duration has doubled, or its share of errors has doubled
    and risen by five percentage points. A single error never counts. While either release has fewer
    than 30 runs, the median must have grown fivefold.
    """
    from coordq.work.tasks.history.stats import largest_first

    found = [one for one in cli.client.history.stats(period) if name in {None, one.name}]
    found = largest_first(found, sort)
    if cli.json:
        print_json(found)
    elif name and found:
        _print_one_name(found[0], period)
    else:
        rows = [(one.name, one.total, one.regression) for one in found]
        subject = f"task named {name}" if name else "task"
        empty = f"No {subject} has run in the last {period}."
        print_table(_stats_columns("Task"), rows, empty=empty)


def _print_one_name(stats: TaskNameStats, period: Period) -> None:
    print_table(_stats_columns(f"Last {period}"), [(stats.name, stats.total, stats.regression)])
    print_text("")
    releases = [(release, counts, "") for release, counts in stats.releases.items()]
    print_table(_stats_columns("Release, last day"), releases)
    print_text("")
    intervals = [(format_time(ms), counts, "") for ms, counts in stats.intervals.items()]
    print_table(_stats_columns("From"), intervals)


@history_command.command("deploys")
def history_deploys(cli: GlobalOptions) -> None:
    """List when workers began to run each release."""
    empty = "No worker has started yet."
    cli.print_table(cli.client.history.deploys(), _DEPLOY_COLUMNS, empty=empty)


@history_command.command("info")
def history_info(cli: GlobalOptions) -> None:
    """Show how far back the history reaches, and its retention limits."""
    cli.print_fields(cli.client.history.info(), _info_fields)


def _with_unit(plain: ParsedType, example: str) -> ParsedType:
    """Returns a parameter type that requires a unit.

    Reading "30" as 30 seconds when the user meant 30 days would delete the history.
    """

    def parse(text: str) -> Any:
        if text[-1:].isdigit():
            raise click.BadParameter(f"{text!r} needs a unit, as in {example}.")
        return plain.convert(text, None, None)

    return ParsedType(plain.name, parse)


@history_command.command("set")
@option("--max-tasks N", "Maximum number of tasks to keep. Default: 100,000.", type=int)
@option("--max-age", "How long to keep tasks. Default: 7d.", type=_with_unit(DURATION, "30d"))
@option("--max-bytes", "Memory limit. Default: 32MiB.", type=_with_unit(SIZE, "256MB"))
def history_set(cli: GlobalOptions, **limits: Any) -> None:
    """Change the history's retention limits. Entries beyond them are deleted immediately.

    The limits apply to the whole namespace. If Redis has a maxmemory, the history takes at most a
    tenth of it, and deletes its oldest tasks while Redis is more than three quarters full.

    The bills of jobs follow --max-age, counted from a job's last spending, and the hourly sums of
    tenants stay for at least 62 days. Each of the two may use --max-bytes again, and gives way to
    new tasks after the history. The sums of tenants keep 16 MiB on each shard in any case, which is
    about 30,000 hours in which a tenant has spent something.
    """
    if all(value is None for value in limits.values()):
        raise click.UsageError("Give at least one of --max-tasks, --max-age and --max-bytes.")
    info = cli.client.history.set(**limits)
    cli.print_fields(info, _info_fields)


def _info_fields(info: HistoryInfo) -> Fields:
    return [
        ("tasks", format_number(info.tasks)),
        ("size", format_size(info.bytes)),
        ("reaches back to", time_and_age(info.since_ms) if info.since_ms else "-"),
        ("max tasks", format_number(info.max_tasks)),
        ("max age", format_duration(info.max_age_ms)),
        ("max bytes", format_size(info.max_bytes)),
    ]
