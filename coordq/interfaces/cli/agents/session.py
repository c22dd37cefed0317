"""`coordq bus session`: conversations between agents."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.agents.session_list_show import session_list, session_show
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.message_body import body_options, read_body

_EXAMPLES: Final = """\b
Examples:
  coordq bus session list
  coordq bus session say SESSION --as me --text "North?"
  coordq bus session show SESSION --follow
  coordq bus session close SESSION --reason decided
"""
_id_argument = click.argument("session_id", metavar="SESSION")


session_command = CLIGroup(
    "session", help="Read and join conversations between agents.", epilog=_EXAMPLES
)


@session_command.command("say")
@_id_argument
@body_options
@option("--as NAME", "Name of the participant.", required=True)
@option("--join", "Join the session first, if necessary.", is_flag=True)
@option("--to NAME", "Who receives it. Default: all others.", multiple=True)
@option("--kind KIND", "Kind of the turn, for handlers.", default="say")
@option("--expected-turn TURN", "Fail if the last turn is not TURN.", type=click.IntRange(min=0))
def session_say(
    cli: GlobalOptions,
    *,
    session_id: str,
    pairs: tuple[str, ...],
    body: str | None,
    text: str | None,
    join: bool,
    **options: Any,
) -> None:
    """Add a turn to a session, and print its number.

    KEY=VALUE works as in `coordq enqueue`.
    """
    content, envelope = read_body(pairs, body, text)
    name = options.pop("as")
    session = cli.client.sessions.get(session_id, agent=name)
    if join:
        session.join()
    turn = session.say(content, **options, **envelope)
    cli.print({"turn": turn.turn, "id": turn.id}, str(turn.turn))


@session_command.command("close")
@_id_argument
@option("--reason TEXT", "Sent to the participants.", default="closed")
def session_close(cli: GlobalOptions, *, session_id: str, reason: str) -> None:
    """Close a session; its turns are still delivered, and can still be read."""
    cli.client.sessions.get(session_id).close(reason)
    cli.print({"id": session_id, "closed": reason}, f"session {session_id} is closed")


session_command.add_command(session_list)
session_command.add_command(session_show)
