"""`coordq bus`: messages between agents."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.base import clock
from coordq.base.json_lines import parse_line
from coordq.base.wording import pluralize
from coordq.errors import AgentNotFound, invalid_message
from coordq.interfaces.agent_notices import offline_notice
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.fleet.bus import channels
from coordq.interfaces.cli.fleet.bus.dead_letters import bus_dead_letter
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DURATION
from coordq.interfaces.cli.shared_options import parse_json, read_json_lines, read_option_value
from coordq.interfaces.cli.task_arguments import read_arguments
from coordq.interfaces.cli.views.table import print_text
from coordq.interfaces.text_format import format_time, format_time_of_day, one_line, value_text
from coordq.work.values import ambiguous_values

if TYPE_CHECKING:
    from coordq.fleet.bus.copies.model import MessageCopy
    from coordq.fleet.bus.model import Message

_EXAMPLES: Final = """\b
Examples:
  coordq bus publish orders.created order_id=7 amount=2
  coordq bus publish @ada --text "where are we?" --sender me
  coordq bus publish '*' --body '["stop"]' --priority critical
  coordq bus ask @ada --text "where are we?"
  coordq bus tail 'orders.*' 'task.failed'
"""
OLD_MS: Final = 3_600_000
"""Messages that are older than this are shown with their date."""
BATCH_SIZE: Final = 500
EARLIER_COPIES: Final = 10
POLL_S: Final = 0.2


bus_command = CLIGroup(
    "bus",
    help="Send and read messages between agents.",
    epilog=_EXAMPLES,
    commands=[
        channels.bus_list,
        channels.bus_show,
        channels.bus_groups,
        channels.bus_delete_group,
        channels.bus_capacity,
        channels.bus_delivery,
        bus_dead_letter,
    ],
)


_message_options = option_group(
    click.argument("pairs", nargs=-1, metavar="[KEY=VALUE]..."),
    option("--body JSON", "The body as JSON, or @FILE to read it."),
    option("--text TEXT", "The body as text."),
    option("--sender NAME", "Name of the sender.", default=""),
    option("--kind KIND", "Kind of the message, for handlers.", default=""),
    option("--priority", choices=("critical", "normal", "low")),
    option("--expires", "Do not deliver the message after this time.", type=DURATION),
)


@bus_command.command("publish", epilog=_EXAMPLES)
@click.argument("channel")
@_message_options
@option("--correlation-id ID", "An ID that links related messages.", default="")
@option("--file FILE", "Send a message for each line of JSON; - for stdin.")
@option(
    "--on-full",
    "When the channel is full: wait, fail, or drop messages with low priority.",
    choices=("wait", "reject", "shed"),
    default="wait",
)
def bus_publish(cli: GlobalOptions, *, channel: str, file: str | None, **options: Any) -> None:
    """Publish a message, and print its id.

    CHANNEL is a topic, @AGENT for the mailbox of an agent, or '*' for all mailboxes. KEY=VALUE
    works as in `coordq enqueue`.
    """
    has_body = options["pairs"] or options["body"] is not None or options["text"] is not None
    if file is not None and has_body:
        raise click.UsageError("--file cannot be combined with KEY=VALUE, --body or --text.")
    content, envelope = _take_message(options)
    bodies = _read_bodies(file) if file is not None else [content]
    ids: list[str] = []
    unread = 0
    for start in range(0, len(bodies), BATCH_SIZE):
        items = [(channel, body) for body in bodies[start : start + BATCH_SIZE]]
        for sent in cli.client.bus.publish_many(items, **envelope):
            ids.append(sent.id)
            if sent.receivers == 0:
                unread += 1
    cli.print({"ids": ids, "unread": unread}, *ids)
    if channel.startswith("@"):
        with suppress(AgentNotFound):
            if notice := offline_notice(cli.client.agents.get(channel[1:])):
                print_text(f"coordq: {notice}", err=True)
    if unread:
        text = f"coordq: {channel} has no consumers: {pluralize(unread, 'message')} dropped"
        print_text(text, err=True)


@bus_command.command("ask")
@click.argument("recipient")
@_message_options
@option(
    "--timeout",
    "How long to wait for each part of the answer.",
    type=DURATION,
    default="30s",
)
def bus_ask(cli: GlobalOptions, *, recipient: str, timeout: float, **options: Any) -> None:
    """Send a message and print the answer.

    RECIPIENT is @AGENT, or a topic with a consumer that answers.
    """
    question, envelope = _take_message(options)
    to = recipient[1:] if recipient.startswith("@") else f"topic:{recipient.removeprefix('topic:')}"
    for part in cli.client.bus.ask_stream(to, question, timeout=timeout, **envelope):
        fields = {"from": part.sender, "last": part.kind == "last", "body": part.body}
        cli.print_item(fields, *value_text(part.body).split("\n"))


@bus_command.command("tail")
@click.argument("patterns", nargs=-1, metavar="[PATTERN]...")
@option("--group NAME", "Read and acknowledge messages as this consumer group.")
@option("--count -n N", "Exit after N messages.", type=click.IntRange(min=1))
@option("--for", "Exit after this time without a message.", type=DURATION)
def bus_tail(
    cli: GlobalOptions,
    *,
    patterns: tuple[str, ...],
    group: str | None,
    count: int | None,
    **options: Any,
) -> None:
    """Print messages as they arrive, until Ctrl-C.

    PATTERN is a topic such as 'orders.*' or 'audit.**', or an event such as 'task.failed'. Other
    consumers still get all messages, unless --group names their group.

    With @AGENT, print copies of the messages from and to that agent, beginning with the last ten.
    Nothing is removed from the agent's mailbox, unless you pass --group @AGENT.

    Secrets are masked, even with --json. With --group, the command is the receiver of the
    messages, and prints them unchanged.
    """
    from coordq.interfaces.masking import mask_copy, mask_message

    if not patterns and group is None:
        raise click.UsageError("Give topics, such as 'orders.*', or a --group.")
    if group is None and any(pattern.startswith("@") for pattern in patterns):
        if len(patterns) > 1:
            raise click.UsageError("Give either one @AGENT or topics.")
        copies = _follow_copies(cli, patterns[0][1:], options["for"])
        for copy in map(mask_copy, islice(copies, count)):
            cli.print_item(copy, _message_line(copy.message) + ("..." if copy.truncated else ""))
        return
    with cli.connect() as client, client.bus.subscribe(*patterns, group=group) as subscription:
        cli.print_note(f"reading {' '.join(patterns) or group}")
        deliveries = iter(lambda: subscription.receive(options["for"]), None)
        for delivery in islice(deliveries, count):
            message = delivery.message if group else mask_message(delivery.message)
            cli.print_item(message, _message_line(message))
            delivery.ack()


def _follow_copies(cli: GlobalOptions, agent: str, idle_s: float | None) -> Iterator[MessageCopy]:
    """Yields copies of the messages from and to an agent, until none has arrived for `idle_s`."""
    from coordq.fleet.bus.copies._sync.reader import CopyReader

    reader = CopyReader(cli.client.engine, agent)
    copies = reader.read(EARLIER_COPIES)
    cli.print_note(f"reading copies of @{agent}")
    last_s = clock.monotonic()
    while True:
        yield from copies
        if copies:
            last_s = clock.monotonic()
        elif idle_s is not None and clock.monotonic() - last_s >= idle_s:
            return
        time.sleep(POLL_S)
        copies = reader.read(sys.maxsize)
        if reader.has_gap:
            print_text("coordq: messages came too fast, so some may not be shown", err=True)


def _message_line(message: Message) -> str:
    parts = [format_time_of_day(message.sent_ms) if message.sent_ms else "--:--:--"]
    if message.sent_ms and clock.redis_now_ms() - message.sent_ms > OLD_MS:
        parts = [format_time(message.sent_ms)]
    parts.append(message.channel)
    if message.sender:
        parts.append(f"from {message.sender}")
    if message.kind not in {"message", "event"}:
        parts.append(f"({message.kind})")
    return f"{'  '.join(parts)}  {one_line(value_text(message.body))}"


def _take_message(options: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Splits a command's options into the message body and the arguments for sending it.

    Raises:
        UsageError: The body is given in several ways.
        InvalidInput: The body cannot be read.
    """
    pairs, body, text = map(options.pop, ("pairs", "body", "text"))
    if sum((bool(pairs), body is not None, text is not None)) > 1:
        raise click.UsageError("Give the body only once: as KEY=VALUE, --body or --text.")
    envelope = {key: value for key, value in options.items() if value}
    if text is not None:
        return text, envelope
    if body is not None:
        source = body[1:] if body.startswith("@") else "--body"
        given = read_option_value(body, code="invalid-message")
        hint = "For plain text use --text."
        return parse_json(given, source, hint, code="invalid-message"), envelope
    fields, extra = read_arguments(pairs, None, {}, option="--body")
    if extra:
        # An argument such as `id=7` could mean 7 or "7". The body holds one interpretation. Send
        # the other along with the message, so that the listener's type hints can choose.
        envelope["other_readings"] = extra["headers"][ambiguous_values.HEADER]
    return fields, envelope


def _read_bodies(file: str) -> list[Any]:
    """Parses a JSON Lines file, or stdin for "-". Raises InvalidInput (invalid-message)."""
    bodies = []
    for number, line in read_json_lines(file, code="invalid-message"):
        try:
            bodies.append(parse_line(line))
        except ValueError as error:
            raise invalid_message(f"line {number}: {error}. Nothing was published.") from error
    return bodies
