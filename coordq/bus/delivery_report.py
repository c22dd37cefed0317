"""What became of a message in each group that it was published for."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from coordq.engine.call import Call
from coordq.errors import CoordqError
from coordq.json_fields import JSONFields

NAMED_MAX: Final = 10
"""How many groups an error message lists at most."""


@dataclass(frozen=True, slots=True)
class GroupDelivery(JSONFields):
    """The state of a message in one consumer group."""

    group: str
    """Its name; `@<agent>` for an agent."""
    state: str
    """waiting (for a consumer), held, acknowledged, dead (a dead letter), or dropped."""
    consumer: str = ""
    """If held: the consumer that holds it."""
    deliveries: int | None = None
    """If waiting or held: how often it was delivered so far."""
    reason: str = ""
    """If dead or dropped: why, in up to 200 bytes."""


@dataclass(frozen=True, slots=True)
class DeliveryReport(JSONFields):
    """Who has acknowledged a message, who holds it, and who gave it up."""

    JSON_PROPERTIES = ("acknowledged", "missing")

    id: str
    channel: str
    groups: tuple[GroupDelivery, ...]
    """The groups that were subscribed when it was published, by name."""

    @property
    def acknowledged(self) -> tuple[str, ...]:
        """The groups that have acknowledged it."""
        return tuple(each.group for each in self.groups if each.state == "acknowledged")

    @property
    def missing(self) -> tuple[str, ...]:
        """The groups that have not acknowledged it."""
        return tuple(each.group for each in self.groups if each.state != "acknowledged")

    @property
    def ended(self) -> bool:
        """Whether each group has acknowledged it or given it up."""
        return not any(each.state in {"waiting", "held"} for each in self.groups)


class DeliveryLogLine(NamedTuple):
    """A line about a message, see lua/lib/delivery_log.lua."""

    entry_id: str
    what: str
    place: str
    groups: str
    reason: str


def search_delivery_log(
    shard: int, message_id: str, cursor: str = "+"
) -> Call[tuple[str, list[DeliveryLogLine]]]:
    """Find lines about a message, the newest first. Returns also a cursor, "" at the end."""

    def read(reply: Any) -> tuple[str, list[DeliveryLogLine]]:
        after, *lines = (text.decode(errors="replace") for text in reply)
        return after, [DeliveryLogLine(*line.split(" ", 4)) for line in lines]

    return Call("bus/search_delivery_log", shard, (message_id, cursor), read)


def get_open_deliveries(
    shard: int, place: str, entry_id: str, groups: Sequence[str]
) -> Call[list[GroupDelivery]]:
    """Find those of up to 500 groups in which an entry waits or is held."""

    def read(reply: Any) -> list[GroupDelivery]:
        return [
            GroupDelivery(group.decode(), "held" if holder else "waiting", holder.decode(), count)
            for group, holder, count in zip(reply[::3], reply[1::3], reply[2::3], strict=True)
        ]

    return Call("bus/get_open_deliveries", shard, (place, entry_id, *groups), read)


def check_delivered(report: DeliveryReport) -> None:
    """Raises CoordqError (delivery-incomplete) unless all groups have acknowledged a message."""
    missing = [f"{one.group} ({one.state})" for one in report.groups if one.state != "acknowledged"]
    if missing:
        more = f" and {len(missing) - NAMED_MAX} more" if len(missing) > NAMED_MAX else ""
        raise CoordqError(
            f"Message {report.id} was published, but not acknowledged by "
            f"{', '.join(missing[:NAMED_MAX])}{more}: see `coordq bus delivery {report.id}`.",
            code="delivery-incomplete",
            id=report.id,
            missing=list(report.missing),
        )
