"""`coordq task claim`, `beat` and `finish`: take tasks from a shell, or from any other language."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.clock import monotonic
from coordq.errors import CoordqError, TaskNotFound
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import parse_json, read_option_value

if TYPE_CHECKING:
    from coordq.work.claims._sync.api import ClaimedTask

POLL_S: Final = 0.5
_EXAMPLE: Final = """\b
Example:
  task=$(coordq task claim --me ada --role writer --wait 1m --json)
  token=$(printf %s "$task" | jq -r .token)    # .name and .args say what to do
  coordq task beat "$token" --done 1 --total 2
  coordq task finish "$token" --text "the result"
"""


@click.command("claim", cls=CLICommand, epilog=_EXAMPLE)
@click.argument("names", metavar="[NAME]...", nargs=-1)
@option("--me NAME", "The agent's name, under which its statistics are recorded.", required=True)
@option("--role NAME", "The role of the agent.", default="")
@option("--capability NAME", "A capability of the agent.", multiple=True)
@option("--queue -q NAME", "Take from this queue. Default: default.", multiple=True)
@option(
    "--lease",
    "Others can claim the task after this time without a beat.",
    type=DURATION,
    default="60s",
)
@option("--wait", "Wait up to this time for a task.", type=DURATION, default=0)
@option("--plan NAME", "Take the next ready item of this plan, or the item NAME.")
def claim_command(
    cli: GlobalOptions,
    *,
    capability: tuple[str, ...],
    queue: tuple[str, ...],
    plan: str | None,
    **options: Any,
) -> None:
    """Claim a task, to run it without a worker.

    This claims the next task whose required role and capabilities the agent has, optionally limited
    to the given NAMEs. It prints the token for `coordq task beat` and `coordq task finish`. With
    --json it also prints id, name, args, attempt and fence, and in `predecessor` the last note of a
    program that held the task before. The exit code is 3 if no task is available.

    You must give the task's NAME if workers declare that task, or if you use --role or --capability
    and the task requires neither. A task that a worker has already started is never claimed.

    With --plan, --json also prints the `item`, and in `inputs` the results of the items that it
    comes after. The role and capabilities default to those of `coordq agent register`.
    """
    if plan is not None:
        if queue or len(options["names"]) > 1:
            raise click.UsageError("--plan takes at most one item, and no --queue.")
        _claim_item(cli, plan, capabilities=capability or None, **options)
        return
    options["names"] = options["names"] or None
    task = cli.client.tasks.claim(capabilities=capability, queues=queue or None, **options)
    if task is None:
        raise TaskNotFound(
            "No task is ready for this agent. Use --wait; if tasks are queued, give the --role, "
            "--capability and --queue that they need."
        )
    _print_claim(cli, task)


def _claim_item(
    cli: GlobalOptions,
    name: str,
    *,
    me: str,
    names: tuple[str, ...],
    role: str,
    wait: float,
    **options: Any,
) -> None:
    deadline = monotonic() + wait
    with cli.client.plans.open(name, me=me, create=False) as plan:
        while (task := plan.claim(*names, role=role or None, **options)) is None:
            if monotonic() >= deadline:
                raise TaskNotFound(
                    "No item is free for this agent. Use --wait, or give the --role and "
                    f"--capability that an item needs. See `coordq plan show {name}`."
                )
            time.sleep(POLL_S)
        item = plan[task.args["item"]]
        inputs = {}
        for earlier in filter(None, map(plan.get, item.after)):
            with suppress(CoordqError):  # The result has expired, or the item was done by hand.
                inputs[earlier.id] = cli.client.tasks.result(earlier.task_id or "", timeout=0)
        _print_claim(cli, task, item=item.to_dict(), inputs=inputs)


def _print_claim(cli: GlobalOptions, task: ClaimedTask, **facts: Any) -> None:
    if predecessor := task.predecessor():
        facts["predecessor"] = predecessor
    cli.print(task.to_json() | facts, task.token)


@click.command("beat", cls=CLICommand)
@click.argument("token")
@option(
    "--lease", "Length of the lease, for this renewal only. Default: as claimed.", type=DURATION
)
@option("--done NUMBER", "Report progress: the amount that is done.", type=float)
@option("--total NUMBER", "The total amount of work.", type=float)
@option("--message TEXT", "What the agent does now.", default="")
@option("--blocker TEXT", "What the agent needs from others; prints past solutions.", multiple=True)
def beat_command(
    cli: GlobalOptions,
    *,
    token: str,
    lease: float | None,
    done: float | None,
    total: float | None,
    message: str,
    blocker: tuple[str, ...],
) -> None:
    """Renew the lease of a claimed task, and report its progress.

    TOKEN is from `coordq task claim`. Stop working when the claim is lost (stale-claim, exit code
    5) or the task was cancelled (task-cancelled, exit code 1).

    Run this a few times in each lease. If it fails because Redis is down, keep working and try
    again. After the outage you get as much time as it took, up to a minute, if a worker or a
    supervisor runs.
    """
    task = cli.client.tasks.claimed(token)
    solutions = []
    if done is not None or total is not None or message or blocker:
        if done is None:
            before = cli.client.tasks.progress(task.id) or {}
            done = before.get("done", 0)
            total = before.get("total") if total is None else total
        solutions = task.progress(done, total, message, blockers=blocker)
    task.beat(lease)
    advice = {"solutions": [solution.to_json() for solution in solutions]} if blocker else {}
    lines = (f"may help: {solution.content[:500]}" for solution in solutions)
    cli.print({"id": task.id, "held": True, **advice}, f"{task.id} is held", *lines)


@click.command("finish", cls=CLICommand)
@click.argument("token")
@option("--result JSON", "The result; @FILE reads a file, @- stdin. Default: null.")
@option("--text TEXT", "The result as text.")
@option("--reject ITEM", "Have this earlier item of the plan done again. --text is the reason.")
@option("--error TEXT", "The attempt has failed; the task is retried while it has attempts.")
@option("--no-retry", "With --error: make the task a dead letter immediately.", is_flag=True)
@option("--release", "Release the task without using an attempt.", is_flag=True)
@option("--delay", "With --error or --release: time until it can run again.", type=DURATION)
@option("--cost UNITS", "Units that this run has spent, for quotas.", type=float)
def finish_command(
    cli: GlobalOptions,
    *,
    token: str,
    result: str | None,
    text: str | None,
    reject: str | None,
    error: str | None,
    no_retry: bool,
    release: bool,
    delay: float | None,
    cost: float | None,
) -> None:
    """Finish a claimed task with a result or an error, or release it.

    TOKEN is from `coordq task claim`. Repeating the command is harmless, but reporting a different
    outcome is rejected (stale-claim). Other errors are the same as for `coordq task beat`.

    With --reject, the claimed item and the items between the two are repeated too.
    """
    outcomes = [result is not None, text is not None, error is not None, release]
    if outcomes.count(True) > 1:
        raise click.UsageError("Give only one of --result, --text, --error and --release.")
    if error is None and (no_retry or (delay is not None and not release)):
        raise click.UsageError("--no-retry needs --error; --delay needs --error or --release.")
    if reject is not None and text is None and result is None:
        raise click.UsageError("--reject needs the reason as --text.")
    if release and cost is not None:
        raise click.UsageError("A released task has no --cost.")
    value = text if result is None else _read_result(result)
    task = cli.client.tasks.claimed(token)
    if release:
        task.release(delay or 0)
        outcome = "released"
    elif error is not None:
        is_retried = task.fail(error, retry=not no_retry, delay=delay, cost=cost)
        outcome = "retrying" if is_retried else "failed"
    else:
        task.finish(value, cost=cost, reject=reject)
        outcome = "succeeded" if reject is None else "rejected"
    line = f"{task.id}: {outcome}"
    if reject:
        line += f" {reject}"
    cli.print({"id": task.id, "outcome": outcome}, line)


def _read_result(argument: str) -> Any:
    text = read_option_value(argument, code="invalid-message")
    return parse_json(text, "--result", "For plain text use --text.", code="invalid-value")
