"""Implements the `coordq fleet workers` command."""

from __future__ import annotations

import click

from coordq.interfaces.cli.click_base import CLIGroup
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.shared_options import confirm, yes_option
from coordq.interfaces.cli.views.rates import worker_notes
from coordq.interfaces.cli.views.table import print_json, print_table
from coordq.interfaces.cli.views.tasks import worker_columns

workers_command = CLIGroup("workers", help="List, drain and stop workers.")


@workers_command.command("list")
def workers_list(cli: GlobalOptions) -> None:
    """List the running workers.

    Overhead is the share of the time in which a slot held a task, but ran no handler. It is high
    for very short tasks, and says little about a worker that is nearly idle.
    """
    from coordq.work.tasks.queues.worker_info import WorkerInfo, WorkerView

    workers = cli.client.workers.list()
    status = cli.client.fleet.status()
    notes = worker_notes(status)
    listed = {worker.name for worker in workers}
    # Add placeholder rows for workers that are cut off from Redis. They may still be running, but
    # they are missing from `workers.list()`.
    workers += [
        WorkerView(
            worker.name,
            worker.silence_ms,
            {"state": "cut-off", "zone": worker.zone},
            WorkerInfo(state="cut-off", zone=worker.zone),
        )
        for worker in status.workers
        if worker.health == "cut-off" and worker.name not in listed
    ]
    if cli.json:
        health = {name: {"health": text} for name, (text, _) in notes.items()}
        print_json([{**worker.to_json(), **health.get(worker.name, {})} for worker in workers])
    else:
        print_table(worker_columns(notes), workers, empty="There are no workers.")


@workers_command.command("drain")
@click.argument("name")
def workers_drain(cli: GlobalOptions, *, name: str) -> None:
    """Let a worker finish its running tasks and exit."""
    worker = cli.client.fleet.status().find_reachable(name, cli.client.workers.list())
    cli.client.workers.drain(name)
    effect = worker.typed_info.describe_drain()
    _print_sent(cli, name, "drain", effect[0].lower() + effect[1:])


@workers_command.command("stop")
@click.argument("name")
@yes_option
def workers_stop(cli: GlobalOptions, *, name: str, yes: bool) -> None:
    """Stop a worker; its running tasks are interrupted and run elsewhere."""
    confirm(f"Stop worker {name!r} and interrupt its running tasks?", yes=yes)
    cli.client.workers.stop(name)
    _print_sent(cli, name, "stop", "it releases its running tasks and ends")


@workers_command.command("dump-stacks")
@click.argument("name")
def workers_dump_stacks(cli: GlobalOptions, *, name: str) -> None:
    """Write the stack traces of the threads and async tasks of a worker to its stderr.

    The worker also logs the `await` at which each async task waits, and keeps running. Sending it
    SIGUSR1 does the same.
    """
    cli.client.workers.dump_stacks(name)
    _print_sent(cli, name, "dump-stacks", "it writes its stack traces to its stderr")


def _print_sent(cli: GlobalOptions, name: str, command: str, effect: str) -> None:
    cli.print({"worker": name, "command": command}, f"sent to worker {name}: {effect}")
