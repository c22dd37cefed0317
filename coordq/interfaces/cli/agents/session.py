"""`coordq session`: conversations between agents."""

from __future__ import annotations

from typing import Any, Final

import click

from coordq.interfaces.cli.agents.session_list_show import session_list, session_show
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.message_body import body_options, read_body
from coordq.interfaces.cli.param_types import DURATION, SIZE

_EXAMPLES: Final = """\b
Examples:
  coordq session open "where to sail" --with ada:captain --with bob --as me
  coordq session say SESSION --as me --text "North?"
  coordq session show SESSION --follow
  coordq session invite SESSION eve --role critic
  coordq session close SESSION --reason decided
"""
_id_argument = click.argument("session_id", metavar="SESSION")
_as_option = option("--as NAME", "Name of the participant.", required=True)


session_command = CLIGroup(
    "session", help="Read and join conversations between agents.", epilog=_EXAMPLES
)


@session_command.command("open", epilog=_EXAMPLES)
@click.argument("about", default="")
@option("--with AGENT[:ROLE]", "A participant.", multiple=True)
@option("--as NAME", "Name of another participant: you.", default="")
@option(
    "--order",
    "round-robin: participants speak one after the other, in the order of --with.",
    choices=("free", "round-robin"),
    default="free",
)
@option("--max-turns N", "Maximum number of turns. Default: 1000.", type=int)
@option("--max-bytes", "Maximum size of all turns. Default: 8M.", type=SIZE)
@option("--max-participants N", "Maximum number of participants. Default: 64.", type=int)
@option("--idle-timeout", "Close it after this time without a turn. Default: 1d.", type=DURATION)
@option("--deadline", "Close it after this time in any case.", type=DURATION)
@option("--retention", "Keep it for this time after it is closed. Default: 1d.", type=DURATION)
def session_open(cli: GlobalOptions, *, about: str, **options: Any) -> None:
    """Open a session, and print its id.

    ABOUT is its subject.
    """
    participants = [one.partition(":")[::2] for one in options.pop("with")]
    rules = {name: value for name, value in options.items() if value is not None}
    rules["agent"] = rules.pop("as")
    session = cli.client.sessions.open(about, participants=participants, **rules)
    cli.print({"id": session.id}, session.id)


@session_command.command("say")
@_id_argument
@body_options
@_as_option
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


@session_command.command("join")
@_id_argument
@_as_option
@option("--role ROLE", "Role in the session.", default="")
@option("--history", "Receive all earlier turns, too.", is_flag=True)
def session_join(
    cli: GlobalOptions, *, session_id: str, role: str, history: bool, **options: str
) -> None:
    """Join a session: receive its turns in a mailbox, and speak.

    Joining again changes nothing.
    """
    name = options["as"]
    turn = cli.client.sessions.get(session_id, agent=name).join(role=role, history=history)
    _print_participant(cli, session_id, name, turn, "takes part in")


@session_command.command("leave")
@_id_argument
@_as_option
def session_leave(cli: GlobalOptions, *, session_id: str, **options: str) -> None:
    """Leave a session; it is closed when the last participant leaves."""
    name = options["as"]
    turn = cli.client.sessions.get(session_id, agent=name).leave()
    _print_participant(cli, session_id, name, turn, "has left")


@session_command.command("invite")
@_id_argument
@click.argument("agent")
@option("--role ROLE", "Role in the session.", default="")
@option("--as NAME", "Name of the participant who invites.", default="")
def session_invite(
    cli: GlobalOptions, *, session_id: str, agent: str, role: str, **options: str
) -> None:
    """Invite an agent to a session by a message of the kind `invite`."""
    turn = cli.client.sessions.get(session_id, agent=options["as"]).invite(agent, role=role)
    _print_participant(cli, session_id, agent, turn, "is invited to")


def _print_participant(
    cli: GlobalOptions, session_id: str, name: str, last_turn: int, change: str
) -> None:
    cli.print(
        {"id": session_id, "name": name, "turn": last_turn}, f"{name} {change} session {session_id}"
    )


@session_command.command("close")
@_id_argument
@option("--reason TEXT", "Sent to the participants.", default="closed")
def session_close(cli: GlobalOptions, *, session_id: str, reason: str) -> None:
    """Close a session; its turns are still delivered, and kept for --retention."""
    cli.client.sessions.get(session_id).close(reason)
    cli.print({"id": session_id, "closed": reason}, f"session {session_id} is closed")


session_command.add_command(session_list)
session_command.add_command(session_show)
