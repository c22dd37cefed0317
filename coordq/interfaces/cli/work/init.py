"""`coordq fleet init`, which does not need Redis."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import click

from coordq.errors import InvalidInput, Refused
from coordq.interfaces.cli.click_base import CLICommand
from coordq.interfaces.cli.global_options import GlobalOptions

_README: Final = """# {name}

Tasks for agents, run by coordq.

| | |
| --- | --- |
| `workers/` | the agents, one file each: change them, or add your own |
| `fleet.toml` | the groups of workers that run on one machine |

## Run it

    coordq dev

This starts a private Redis, a worker that reloads when a file changes, and a live view. In a second
terminal:

    coordq enqueue echo text=hi --wait
    coordq list
    coordq why <id>

## Add a task

Save this as `workers/greet.py`. It can import the packages in this project's folder.

    from coordq import Agent

    agent = Agent("greeter")

    @agent.task
    def greet(name: str) -> str:
        return "Hello, " + name

Then run `coordq enqueue greet name=Ada --wait`. Delete `workers/echo.py` once you have your own.

## Run it in production

    export COORDQ_URL=redis://your-redis:6379/0
    coordq doctor
    coordq fleet up
"""

_FLEET: Final = """\
# Groups of workers on one machine, for `coordq fleet up`. --check only checks this file.
# url = "redis://:${{REDIS_PASSWORD}}@your-redis:6379"    # default: COORDQ_URL
name = "{name}"

[groups.default]
targets = ["./workers"]
min = 1
max = 4                 # scales with the number of tasks; or: workers = 4
# queues = ["urgent:3", "default"]    # default: all queues that the targets use
# processes = 1         # child processes of each worker
# concurrency = 16      # tasks that a child process runs at once

[groups.default.limits]
drain_timeout = "30s"   # time for running tasks to finish when the fleet ends

[supervisor]            # watches workers; run a second one on another machine
"""


@click.command("init", cls=CLICommand)
@click.argument("folder", default=".", metavar="[DIR]", type=click.Path(path_type=Path))
def init_command(cli: GlobalOptions, *, folder: Path) -> None:
    """Create a project with one example agent.

    DIR is the folder of the project, by default the current one. No file is overwritten.
    """
    from coordq.work.worker.child.startup.loader import builtin_workers

    name = folder.resolve().name
    fleet = re.sub(r"[^A-Za-z0-9_.-]", "-", name).lstrip(".-")[:40] or "fleet"
    files = {
        folder / "workers/echo.py": (builtin_workers() / "echo.py").read_text(encoding="utf-8"),
        folder / "fleet.toml": _FLEET.format(name=fleet),
        folder / "README.md": _README.format(name=name),
    }
    if folder.exists() and not folder.is_dir():
        raise InvalidInput(f"{folder} is a file, not a folder.")
    existing = [path for path in (folder / "workers", *files) if path.exists()]
    if existing:
        raise Refused(
            f"{existing[0]} exists already; nothing was changed. Use another folder.",
            existing=[str(path) for path in existing],
        )
    try:
        for path, text in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("x", encoding="utf-8") as file:
                file.write(text)
    except OSError as error:
        raise InvalidInput(f"Cannot write {error.filename}: {error.strerror}.") from error
    change_folder = "" if folder.resolve() == Path.cwd() else f"cd {folder} && "
    cli.print(
        {"folder": str(folder), "files": [str(path) for path in files]},
        *(f"created {path}" for path in files),
        "",
        f"Next: {change_folder}coordq dev",
    )
