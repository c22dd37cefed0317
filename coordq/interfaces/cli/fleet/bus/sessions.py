"""`coordq bus session`: conversations between agents."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base.terminal import printable
from coordq.interfaces.cli.click_base import CLIGroup, option
from coordq.interfaces.cli.fleet.bus.message_body import body_options, take_body
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.shared_options import limit_option
from coordq.interfaces.cli.views.table import (
    Cell,
    Column,
    Columns,
    Fields,
    print_fields,
    print_json,
    print_json_line,
    print_text,
)
from coordq.interfaces.text_format import (
    format_age,
    format_number,
    format_size,
    format_time,
    json_text,
    one_line,
)

if TYPE_CHECKING:
    from coordq.fleet.bus.sessions._sync.api import Session
    from coordq.fleet.bus.sessions.model import Participant, SessionView, Turn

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
def session_say(cli: GlobalOptions, *, session_id: str, join: bool, **options: Any) -> None:
    """Add a turn to a session, and print its number.

    KEY=VALUE works as in `coordq enqueue`.
    """
    content, envelope = take_body(options)
    name = options.pop("as")
    session = cli.client.sessions.get(session_id, agent=name)
    if join:
        session.join()
    turn = session.say(content, to=options.pop("to") or None, **options, **envelope)
    cli.print({"turn": turn.turn, "id": turn.id}, str(turn.turn))


@session_command.command("close")
@_id_argument
@option("--reason TEXT", "Sent to the participants.", default="closed")
def session_close(cli: GlobalOptions, *, session_id: str, reason: str) -> None:
    """Close a session; its turns are still delivered, and can still be read."""
    cli.client.sessions.get(session_id).close(reason)
    cli.print({"id": session_id, "closed": reason}, f"session {session_id} is closed")


_COLUMNS: Final[Columns[SessionView]] = (
    Column("ID", lambda view: view.id),
    Column("About", lambda view: _content(view.about), truncate=True),
    Column("State", lambda view: Cell(view.state, "green" if view.state == "open" else "dim")),
    Column("Turns", lambda view: view.last_turn, right=True),
    Column("Participants", lambda view: view.participant_count, right=True),
    Column("Size", lambda view: format_size(view.bytes), right=True, drop=2),
    Column("Order", lambda view: view.order, drop=3),
    Column("Opened by", lambda view: view.opened_by or "-", drop=1),
    Column("Last turn", lambda view: f"{format_age(view.updated_ms)} ago", right=True),
)
_DECISIONS: Final = ("counter", "accept", "decline")


@session_command.command("list")
@option("--of AGENT", "Only open sessions of this participant.", default="")
@limit_option()
def session_list(cli: GlobalOptions, *, of: str, limit: int) -> None:
    """List sessions, the one with the latest turn first."""
    sessions = cli.client.sessions.list(agent=of, limit=limit)
    cli.print_table(sessions, _COLUMNS, empty="There are no sessions.")


@session_command.command("show")
@click.argument("session_id", metavar="SESSION")
@option("--after", "Only turns after this one.", type=click.IntRange(min=0), default=0)
@option("--limit N", "Show N turns at most.", type=click.IntRange(min=0))
@option("--follow -f", "Show new turns until the session is closed.", is_flag=True)
def session_show(
    cli: GlobalOptions, *, session_id: str, after: int, limit: int | None, follow: bool
) -> None:
    """Show the participants and the transcript of a session.

    With --follow and --json, each turn is one line of JSON.
    """
    session = cli.client.sessions.get(session_id)
    if follow:
        _follow(cli, session, after, limit)
        return
    view = session.get()
    turns = session.transcript(after=after, limit=limit)
    if cli.json:
        print_json({**view.to_json(), "transcript": turns})
        return
    print_fields(_fields(view))
    if turns:
        transcript = _TranscriptView(turns[-1].number)
        print_text("", *(line for turn in turns for line in transcript.lines(turn)))


def _follow(cli: GlobalOptions, session: Session, after: int, limit: int | None) -> None:
    view = session.get()
    transcript = _TranscriptView(view.max_turns)
    if not cli.json:
        print_fields(_fields(view))
        print_text("")
    for turn in islice(session.follow(after=after), limit):
        if cli.json:
            print_json_line(turn)
        else:
            print_text(*transcript.lines(turn))


def _fields(view: SessionView) -> Fields:
    opened_by = f" by {view.opened_by}" if view.opened_by else ""
    is_open = view.state == "open"
    fields: Fields = [
        ("about", _content(view.about)),
        (
            "state",
            "open" if is_open else f"closed {format_time(view.closed_ms)}: {view.close_reason}",
        ),
        ("opened", f"{format_time(view.opened_ms)}{opened_by}"),
        ("turns", f"{format_number(view.last_turn)} of {format_number(view.max_turns)}"),
        ("size", f"{format_size(view.bytes)} of {format_size(view.max_bytes)}"),
    ]
    if view.next_speaker and is_open:
        fields.append(("next speaker", view.next_speaker))
    if view.deadline_ms:
        fields.append(("deadline", format_time(view.deadline_ms)))
    return fields + [_participant(participant) for participant in view.participants]


def _participant(participant: Participant) -> tuple[str, str]:
    name = f"{participant.name} ({participant.role})" if participant.role else participant.name
    if participant.state != "joined":
        return name, f"{participant.state} at turn {participant.since_turn}"
    pending = (
        f", {format_number(participant.pending)} not acknowledged" if participant.pending else ""
    )
    return name, f"received all turns up to {participant.delivered}{pending}"


class _TranscriptView:
    """Formats turns as number, time, speaker and text. `last` is the highest number."""

    def __init__(self, last: int) -> None:
        self._width = len(str(last))
        self._numbers: dict[str, int] = {}
        """Numbers of the printed turns by message id."""
        self._day = ""

    def lines(self, turn: Turn) -> Iterator[str]:
        """Yields the lines for the next turn."""
        self._numbers[turn.message.id] = turn.number
        time = " " * len("12:00:01")
        if sent_ms := turn.message.sent_ms:  # turns of the system have no time
            day, time = format_time(sent_ms)[:19].split(" ")
            if day != self._day:
                yield day
            self._day = day
        first, *rest = self._text(turn).splitlines() or [""]
        start = f"{turn.number:>{self._width}}  {time}  "
        yield start + first
        yield from (" " * len(start) + line for line in rest)

    def _text(self, turn: Turn) -> str:
        from coordq.fleet.bus.sessions.calls import SYSTEM

        if turn.kind in SYSTEM:
            return _system_turn(turn)
        speaker = turn.speaker
        if turn.to:
            speaker += f" to {', '.join(turn.to)}"
        about = self._numbers.get(turn.message.correlation_id)
        kind = "answers" if turn.kind == "reply" else turn.kind
        if about is not None:
            speaker += f" ({kind} {about})"
        elif turn.kind != "say":
            speaker += f" ({kind})"
        if turn.body is None and turn.kind in _DECISIONS:
            return printable(speaker)
        content = _content(turn.body, keep="\n")
        return f"{printable(speaker)}: {content}"


def _system_turn(turn: Turn) -> str:
    """Returns a turn without a speaker, such as `- eve joined as critic`."""
    fields = turn.body if isinstance(turn.body, dict) else {}
    if turn.kind == "closed":
        return f"- closed: {one_line(str(fields.get('why', '')))}"
    role = f" as {fields['role']}" if fields.get("role") else ""
    return printable(f"- {fields.get('name', '')} {turn.kind}{role}")


def _content(value: Any, *, keep: str = "") -> str:
    """Text as it is, "" for null, anything else as JSON on one line."""
    if value is None:
        return ""
    if not isinstance(value, str):
        return json_text(value)
    return printable(value, keep=keep) if keep else one_line(value)
