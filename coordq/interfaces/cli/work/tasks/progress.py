"""Implements the `coordq task progress` command."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import click

from coordq.errors import FlowNotFound, TaskNotFound
from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.notices import explaining_missing_task
from coordq.interfaces.cli.param_types import ID
from coordq.interfaces.cli.shared_options import live_options
from coordq.interfaces.cli.views.progress import Bar, draw, flow_bars, task_bars
from coordq.interfaces.cli.views.table import on_terminal, print_json, print_text

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.work.flows.status.progress import FlowProgress
    from coordq.work.tasks.model import Task

INTERVAL_MIN_S: Final = 0.2
FLOWS_SHOWN: Final = 10
TASKS_SHOWN: Final = 30
_EMPTY: Final = "No flow and no task is running."


@click.command("progress", cls=CLICommand)
@click.argument("ids", type=ID, nargs=-1, metavar="[ID]...")
@live_options
def progress_command(
    cli: GlobalOptions, *, ids: tuple[str, ...], interval: float, once: bool
) -> None:
    """Show the progress of flows and tasks, live.

    Each ID names a flow or a task. Without IDs, running flows and tasks are shown. Press q to quit.
    """
    if cli.json:
        flows, tasks = _find(cli.client, ids)
        print_json({"flows": flows, "tasks": tasks})
        return

    def bars() -> list[Bar]:
        flows, tasks = _find(cli.client, ids)
        return [bar for flow in flows for bar in flow_bars(flow)] + task_bars(tasks)

    if on_terminal() and not once:
        from coordq.interfaces.cli.views.live import watch

        every_s = max(INTERVAL_MIN_S, interval)
        watch(lambda: draw(bars(), empty=_EMPTY), every_s=every_s, screen=False)
        return
    lines = [bar.text() for bar in bars()]
    print_text(*lines or [_EMPTY])


def _find(client: Client, ids: tuple[str, ...]) -> tuple[list[FlowProgress], list[Task]]:
    """Returns the flows and the masked tasks to show. Raises TaskNotFound for an unknown ID."""
    from coordq.interfaces.masking import mask_tasks

    flows = []
    tasks = []
    for task_or_flow_id in ids:
        try:
            flows.append(client.flows.progress(task_or_flow_id))
        except FlowNotFound:
            with explaining_missing_task(client, task_or_flow_id, "show"):
                tasks.append(client.tasks.get(task_or_flow_id, load_blobs=False))
    if not ids:
        running = client.flows.list(state="running", limit=FLOWS_SHOWN)
        flows = [client.flows.progress(flow.id) for flow in running]
        for task in client.tasks.list(state="running", limit=TASKS_SHOWN):
            if not task.spec.flow:
                # The task may have ended and been deleted since it was listed.
                with suppress(TaskNotFound):
                    tasks.append(client.tasks.get(task.id, load_blobs=False))
    return flows, mask_tasks(client, tasks)
