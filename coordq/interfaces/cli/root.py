"""The command `coordq`: the list of its commands, and the handling of errors."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import click

import coordq
from coordq.base import settings
from coordq.interfaces.cli.click_base import CommandSpec, LazyGroup, Sections
from coordq.interfaces.cli.errors import report, wants_json

SECTIONS: Final[Sections] = {
    "Everyday commands": {
        "enqueue": CommandSpec("work.tasks.enqueue", "Enqueue a task, or a file of tasks."),
        "worker": CommandSpec("work.worker", "Start a worker that runs tasks."),
        "list": CommandSpec("work.tasks.list_show", "List tasks."),
        "show": CommandSpec("work.tasks.list_show", "Show everything about a task."),
        "result": CommandSpec("work.tasks.list_show", "Wait for a task and print its result."),
        "why": CommandSpec("work.tasks.list_show", "Explain why a task is not running."),
        "cancel": CommandSpec(
            "work.tasks.cancel_retry", "Cancel tasks; running ones are interrupted."
        ),
        "retry": CommandSpec(
            "work.tasks.cancel_retry",
            "Run failed, cancelled or scheduled tasks now, with their attempts reset.",
        ),
        "dead-letter": CommandSpec(
            "work.dead_letters", "List, requeue and purge tasks that have used up their retries."
        ),
    },
    "Tasks and queues": {
        "task": CommandSpec("work.tasks.group"),
        "catalog": CommandSpec("work.catalog"),
        "queue": CommandSpec("work.queues"),
        "schedule": CommandSpec("work.schedules"),
        "flow": CommandSpec("work.flows"),
        "resume": CommandSpec("work.tasks.cancel_retry"),
        "approve": CommandSpec("work.tasks.approvals_and_signals"),
        "reject": CommandSpec("work.tasks.approvals_and_signals"),
        "signal": CommandSpec("work.tasks.approvals_and_signals"),
        "history": CommandSpec("work.history"),
        "dashboard": CommandSpec("work.dashboard"),
        "api": CommandSpec("work.api"),
        "top": CommandSpec("work.top"),
        "rq": CommandSpec("rq.worker"),
    },
    "The fleet": {
        "fleet": CommandSpec("fleet.status"),
        "supervisor": CommandSpec("fleet.supervisor"),
        "metrics": CommandSpec("fleet.metrics"),
        "mcp": CommandSpec("fleet.mcp"),
        "agent": CommandSpec("fleet.agents"),
        "bus": CommandSpec("fleet.bus.messages"),
        "a2a": CommandSpec("fleet.a2a"),
    },
    "Coordination between agents": {
        "plan": CommandSpec("coordination.plans"),
        "memory": CommandSpec("coordination.memory"),
        "consensus": CommandSpec("coordination.consensus.group"),
        "judges": CommandSpec("coordination.judges"),
    },
    "Tools": {
        "dev": CommandSpec(
            "work.dev", "Run Redis, a supervisor and a worker for development, with a live view."
        ),
        "doctor": CommandSpec("doctor", "Check the settings and the state of Redis and the fleet."),
        "rehearse": CommandSpec(
            "work.rehearse", "Run a task once, and report what a crash would do to it."
        ),
        "check-replay": CommandSpec(
            "work.check_replay", "Check before a deploy that new code can replay unfinished tasks."
        ),
        "durability": CommandSpec(
            "fleet.durability", "Show or set whether calls wait for the replicas of Redis."
        ),
        "acl": CommandSpec("coordination.acl", "Print ACL rules for restricted Redis users."),
        "demo": CommandSpec(
            "demo.command", "Run a fleet through crashes, and count what was lost."
        ),
    },
}


class Root(LazyGroup):
    """The group of all commands. Prints errors as sentences, without tracebacks."""

    def main(self, args: Sequence[str] | None = None, **options: Any) -> Any:  # type: ignore[override]
        """Run the command in `args` or sys.argv, and exit with its code."""
        words = list(sys.argv[1:] if args is None else args)
        settings.drop_service_addresses()
        exits = options.pop("standalone_mode", True)
        options = {"prog_name": "coordq", "auto_envvar_prefix": "COORDQ", **options}
        try:
            code = super().main(words, standalone_mode=False, **options)
        except Exception as error:  # noqa: BLE001 - users get a sentence for every error
            code = report(error, as_json=wants_json(words))
        if not exits:
            return code
        sys.exit(code if isinstance(code, int) else 0)


def manual_folder() -> Path:
    """Returns the folder of the manual, which is in an installed package or beside a checkout's."""
    package = Path(coordq.__file__).parent
    return package / "docs" if (package / "docs").is_dir() else package.parent / "docs"


@click.group(
    "coordq",
    cls=Root,
    sections=SECTIONS,
    no_args_is_help=True,
    epilog="Exit codes: 0 success, 1 failure, 2 wrong usage, 3 not found, 4 Redis is unreachable, "
    # click does not wrap a paragraph that begins with \b, so the path stays in one piece.
    f"5 refused.\n\n\b\nThe manual: {manual_folder() / 'index.md'}",
)
@click.version_option(coordq.__version__, message="coordq %(version)s")
def cli(_cli: object) -> None:
    """A task queue for fleets of agents, on Redis.

    Without --url or COORDQ_URL, coordq starts a private Redis on this machine.
    """
