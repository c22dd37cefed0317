"""`coordq demo`."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.global_options import GlobalOptions

DEMOS_OF_OPTION: Final = {
    "path": ("audit", "debate"),
    "processes": ("audit",),
    "kill": ("audit", "debate"),
    "limit": ("audit",),
    "question": ("debate",),
    "rounds": ("debate",),
    "memory": ("team",),
}


@click.command("demo", cls=CLICommand)
@click.argument("demo", type=click.Choice(["audit", "debate", "team"]), default="audit")
@option(
    "--path",
    "Folder with Python files or texts. Default: Python's standard library.",
    type=click.Path(path_type=Path),
)
@option(
    "--processes", "Number of child processes of the worker.", type=click.IntRange(1, 64), default=4
)
@option("--kill/--no-kill", "Whether a process is killed halfway.", default=True)
@option("--limit N", "Audit N files at most.", type=click.IntRange(min=1))
@option("--question TEXT", "The question of the debate.")
@option("--rounds", "Rounds of the debate.", type=click.IntRange(1, 20), default=3)
@option("--memory/--no-memory", "Whether the team remembers its first round.", default=True)
def demo_command(
    cli: GlobalOptions,
    *,
    demo: str,
    path: Path | None,
    processes: int,
    kill: bool,
    limit: int | None,
    question: str | None,
    rounds: int,
    memory: bool,
) -> None:
    """Run a demo: a worker is killed, and no task is lost.

    `coordq demo audit` measures all Python files in a folder as one flow, and kills a child process
    of the worker. `coordq demo debate` lets five agents debate a question in a session; one of them
    is killed, and another agent takes its place. `coordq demo team` lets five agents work through
    a shared plan while one is cut off, and avoid a remembered mistake in a second round; it needs
    coordq[plans]. All use a private Redis unless --url is given.
    """
    _refuse_options_of_other_demos(demo)
    if demo == "debate":
        from coordq.interfaces.demo.debate import QUESTION, run_debate

        code = run_debate(
            question or QUESTION, corpus=path, rounds=rounds, kill=kill, json=cli.json, url=cli.url
        )
    elif demo == "team":
        from coordq.interfaces.demo.team import run_team

        code = run_team(memory=memory, json=cli.json, url=cli.url)
    else:
        from coordq.interfaces.demo.run import run_demo

        code = run_demo(
            path, processes=processes, kill=kill, limit=limit, json=cli.json, url=cli.url
        )
    raise click.exceptions.Exit(code)


def _refuse_options_of_other_demos(demo: str) -> None:
    context = click.get_current_context()
    for param in context.command.params:
        name = param.name or ""
        demos = DEMOS_OF_OPTION.get(name, (demo,))
        if demo not in demos and context.get_parameter_source(name) is ParameterSource.COMMANDLINE:
            flag = "/".join(param.opts + param.secondary_opts)
            commands = " and ".join(f"`coordq demo {one}`" for one in demos)
            raise click.UsageError(f"{flag} is for {commands}, not for the {demo} demo.")
