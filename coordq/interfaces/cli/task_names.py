"""Uses the catalog to complete and check task names on the command line."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

from coordq.errors import CoordqError
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.work.tasks.options.builtin_names import RESERVED

COMPLETION_TIMEOUT_S: Final = 0.5
NOTES_MAX: Final = 10


def complete_task_name(ctx: click.Context, _param: click.Parameter, prefix: str) -> list[str]:
    """Returns task names for shell completion, or an empty list if Redis is unavailable."""
    from coordq.engine.durability import skip_replica_wait

    cli = ctx.ensure_object(GlobalOptions)
    cli.redis_timeout = COMPLETION_TIMEOUT_S
    try:
        with skip_replica_wait(), cli.connect() as client:
            return [name for name in client.catalog.names() if name.startswith(prefix)]
    except CoordqError:
        return []


def note_unknown_names(cli: GlobalOptions, names: Iterable[str]) -> None:
    """Warns about task names that are not in the catalog.

    Prints nothing if no worker has declared a task yet.
    """
    from coordq.work.tasks.catalog.model import unknown_task

    catalog = cli.client.catalog
    own_names = sorted(name for name in set(names) if not name.startswith(RESERVED))
    # Somebody who tries coordq in a pod may enqueue a task first, and start its worker afterwards.
    if cli.client.engine.needs_worker and all(map(_is_defined_here, own_names)):
        cli.client.engine.needs_worker = False
    unknown = [name for name in own_names if catalog.find(name) is None]
    if unknown and (known := catalog.names()):
        for name in unknown[:NOTES_MAX]:
            cli.print_note(f"coordq: {unknown_task(name, known).message}")
        cli.print_note("coordq: A task with an unknown name waits until a worker declares it.")


def _is_defined_here(name: str) -> bool:
    """Returns whether a file in this folder has the task, so that its worker may follow here."""
    for file in Path().glob("*.py"):
        with suppress(OSError):
            if f"def {name}(".encode() in file.read_bytes():
                return True
    return False
