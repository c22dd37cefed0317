"""`coordq check-replay` and `coordq task journal`."""

from __future__ import annotations

import asyncio
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.wording import pluralize
from coordq.errors import NotFound, Refused
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION, ID
from coordq.interfaces.cli.shared_options import worker_targets
from coordq.interfaces.cli.views.table import print_text
from coordq.interfaces.text_format import json_text

if TYPE_CHECKING:
    from coordq.work.handlers.agent import Agent
    from coordq.work.worker.replay_check import ReplayResult

IDS_SHOWN: Final = 3
PROBLEMS_SHOWN: Final = 20
"""The maximum number of problems printed under each heading. --json prints all of them."""
_TOOL_CALL_ID: Final = re.compile(r"(/\d+/[\w.-]+)\[[^]]+]")
"""Matches the tool call ID in a step key such as `clerk/2/refund[call_7]`.

The ID differs for each task, so it is removed before problems are grouped.
"""
_HEADINGS: Final = {
    "held": "Would be held",
    "wait-changed": "Waiting for something that this code does not ask for at that point",
    "invalid-arguments": "Arguments no longer match",
    "unchecked": "Could not be checked",
    "unknown": "Not in this code",
    "fits": "Will continue, with a difference",
}
_ADVICE: Final = {
    "held": "Keep the old path with ctx.patched, or deploy when these tasks have ended.",
    "wait-changed": "Keep the old path with ctx.patched, or deploy when these tasks have ended.",
    "invalid-arguments": "Accept the old arguments until these tasks have ended.",
    "unknown": "If they belong to another application, add --ignore-unknown.",
}
_EXAMPLES: Final = """\b
Examples:
  coordq check-replay ./workers
  coordq check-replay app.tasks --name refund --json
"""


@click.command("check-replay", cls=CLICommand, epilog=_EXAMPLES)
@click.argument("targets", nargs=-1)
@option("--name -n NAME", "Only tasks with this name.", multiple=True)
@option("--ignore-unknown", "Skip tasks that TARGETS have no handler for.", is_flag=True)
@option("--timeout", "How long the replay of one task may take.", type=DURATION, default="30s")
@option(
    "--concurrency N", "How many tasks are replayed at once.", type=click.IntRange(1), default=16
)
def check_replay_command(
    cli: GlobalOptions, *, targets: tuple[str, ...], ignore_unknown: bool, **options: Any
) -> None:
    """Check before a deploy that new code can replay unfinished tasks.

    This loads TARGETS as `coordq worker` does, and replays each unfinished task that has a journal
    or an open wait, up to the point that the task has reached. The exit code is 0 if the code
    matches every task, and 1 if there is a mismatch or a task could not be checked.

    No step runs, and nothing is written to Redis or the blob store, so a read-only user is enough.
    Messages, output and enqueued tasks are dropped, and other writes are rejected.

    All other code outside steps does run, with its dependencies and middleware, as in any replay.
    As on a worker, the replay stops before it repeats an HTTP write, a mail or an SQL insert that
    it can see. Other effects, such as commands and model calls, happen here too.

    The report lists the tasks that would be held, including those that would repeat an effect, and
    those that wait for something which the new code no longer asks for, such as a renamed signal.
    The check does not look for files that a new machine would lack. Give it the settings that your
    workers have, since they can change a handler's path too.

    Check a rollback in the same way. Tasks that have taken the new path of a `ctx.patched` do not
    match the release before it, so they need a worker of the newer release until they have ended.
    """
    from coordq.work.worker.child.containment.process_exit import exit_now
    from coordq.work.worker.child.startup.loader import load

    with _as_dry_worker(cli), asyncio.Runner() as runner:
        with redirect_stdout(sys.stderr):  # Keep the handlers' output out of the report on stdout.
            agents = load(worker_targets(targets))
            results, has_timed_out = runner.run(_check(cli, agents, **options))
        if ignore_unknown:
            results = [result for result in results if result.status != "unknown"]
        report = _report(results)
        cli.print(report, *_lines(report))
        code = 0 if report["ok"] else 1
        if has_timed_out:
            # Exit immediately. A normal exit closes the event loop, which would wait for the hung
            # handler.
            exit_now(code)
    raise click.exceptions.Exit(code)


@contextmanager
def _as_dry_worker(cli: GlobalOptions) -> Iterator[None]:
    """Points all default clients in this process at the command's Redis, with writes disabled."""
    from coordq.base import settings
    from coordq.engine import dry_run
    from coordq.work.handlers.default_client import forget_clients, worker_options
    from coordq.work.process.logs import set_last_resort

    set_last_resort()
    worker_options.update(url=cli.address.url, namespace=cli.address.namespace, consensus=None)
    try:
        with dry_run.in_process(), settings.overridden(cli.address.as_settings()):
            yield
    # Undo the global changes. The process outlives this command if Django's `call_command` ran it.
    finally:
        worker_options.clear()
        forget_clients()


async def _check(
    cli: GlobalOptions,
    agents: Sequence[Agent],
    *,
    name: tuple[str, ...],
    timeout: float,
    concurrency: int,
) -> tuple[list[ReplayResult], bool]:
    """Replays the tasks, and returns (their results, whether any handler timed out)."""
    from coordq.engine.async_engine import open_async_engine
    from coordq.work.handlers.default_client import worker_options
    from coordq.work.worker.child.backend.context_clients import ContextClients
    from coordq.work.worker.replay_check import check_namespace, open_checker

    url = worker_options["url"]
    namespace = worker_options["namespace"]
    try:
        engine = await open_async_engine(url, namespace=namespace, redis_timeout_s=cli.timeout_s)
    except Refused as error:
        if error.code != "dry-run":
            raise
        # An unused namespace suggests a wrong --url or --namespace. Fail, rather than pass a check
        # of zero tasks.
        raise NotFound(
            f"The namespace {namespace!r} has never been used, so there is nothing to check. Give "
            "the Redis and the namespace of your workers, with --url and --namespace."
        ) from None
    cli.extend_timeout(engine)
    async with engine:
        clients = ContextClients(engine.address, engine.shards)
        async with open_checker(agents, clients, timeout_s=timeout) as checker:
            results = await check_namespace(engine, checker, names=name, concurrency=concurrency)
            return results, checker.has_timed_out


def _report(results: Sequence[ReplayResult]) -> dict[str, Any]:
    """Groups the results by task name and problem, the largest groups first."""
    groups: dict[tuple[str, str, str], list[str]] = defaultdict(list)
    for result in results:
        if result.problem:
            problem = _TOOL_CALL_ID.sub(r"\1[...]", result.problem)
            groups[result.status, result.name, problem].append(result.id)
    problems = [
        {"status": status, "name": name, "problem": problem, "count": len(ids), "ids": ids}
        for (status, name, problem), ids in sorted(groups.items(), key=lambda one: -len(one[1]))
    ]
    counts = Counter[str](result.status for result in results)
    return {
        "ok": counts["fits"] == len(results),
        "tasks": len(results),
        "counts": {status: counts[status] for status in _HEADINGS},
        "problems": problems,
    }


def _lines(report: dict[str, Any]) -> Iterator[str]:
    for status, heading in _HEADINGS.items():
        groups = [group for group in report["problems"] if group["status"] == status]
        if not groups:
            continue
        yield f"{heading}:"
        for group in groups[:PROBLEMS_SHOWN]:
            yield f"  {group['name']} ({pluralize(group['count'], 'task')}): {group['problem']}."
            more = group["count"] - IDS_SHOWN
            ids = " ".join(group["ids"][:IDS_SHOWN])
            yield f"    {ids} and {more:,} more" if more > 0 else f"    {ids}"
        if len(groups) > PROBLEMS_SHOWN:
            yield f"  Add --json to see {pluralize(len(groups) - PROBLEMS_SHOWN, 'more problem')}."
        if status in _ADVICE:
            yield f"  {_ADVICE[status]}"
        yield ""
    total, counts = report["tasks"], report["counts"]
    if not total:
        yield "No unfinished task has a journal or an open wait."
        return
    unchecked = counts["unchecked"] + counts["unknown"]
    mismatches = total - counts["fits"] - unchecked
    yield (
        f"{pluralize(total, 'task')} in progress. Matching: {counts['fits']:,}. "
        f"Not matching: {mismatches:,}. Not checked: {unchecked:,}."
    )


@click.command("journal", cls=CLICommand, epilog="Example: coordq task journal ID > refund.json")
@click.argument("task_id", type=ID, metavar="ID")
@option("--show-secrets", "Do not mask secret arguments.", is_flag=True)
def journal_command(cli: GlobalOptions, *, task_id: str, show_secrets: bool) -> None:
    """Print the journal of a task as JSON, for a test that replays it.

    The output contains the task's arguments, its checkpoint, its open waits and the results of its
    steps. Pass the file to coordq.testing.check_replay.
    """
    journal = cli.client.tasks.journal(task_id, show_secrets=show_secrets)
    print_text(*json_text(journal, indent=2).split("\n"))
