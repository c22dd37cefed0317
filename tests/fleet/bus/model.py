"""A model of the bus: which messages each group still has to handle."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from coordq.work.handlers.topics import matches

LANES = ("critical", "normal", "low")


@dataclass
class OpenMessage:
    """A message that a group has not handled."""

    number: int
    topic: str
    priority: str
    attempts: int = 0
    holder: str = ""
    """The consumer of the last delivery; "" if it returned the message."""
    due: bool = True
    """Whether it can be delivered now."""
    fresh: bool = True
    """Whether it was never delivered."""


@dataclass
class GroupModel:
    """A group with its open messages, in order of publication."""

    name: str
    patterns: tuple[str, ...]
    deliveries: int
    open_messages: list[OpenMessage] = field(default_factory=list)
    handled: set[int] = field(default_factory=set)
    dead: set[int] = field(default_factory=set)

    def matches_topic(self, topic: str) -> bool:
        """Whether the group subscribes to a topic."""
        return any(matches(pattern, topic) for pattern in self.patterns)

    def find(self, number: int) -> OpenMessage | None:
        """The open message with a number."""
        return next((each for each in self.open_messages if each.number == number), None)

    def done(self, number: int, *, dead: bool = False) -> None:
        """Remove a message that was handled or is dead."""
        found = self.find(number)
        assert found is not None
        self.open_messages.remove(found)
        (self.dead if dead else self.handled).add(number)

    def fresh(self, topic: str, priority: str) -> list[int]:
        """Numbers of messages that were never delivered, in order."""
        return [
            each.number
            for each in self.open_messages
            if (each.topic, each.priority) == (topic, priority) and each.fresh
        ]

    def deliverable(self) -> set[int]:
        """Numbers of messages that can be delivered now."""
        return {each.number for each in self.open_messages if each.due}


class Model:
    """Groups and channels."""

    def __init__(self) -> None:
        self.groups: dict[str, GroupModel] = {}
        self.count = 0

    def publish(self, topic: str, priority: str) -> tuple[int, int]:
        """Publish a message. Returns its number, and how many groups receive it."""
        self.count += 1
        heard = [group for group in self.groups.values() if group.matches_topic(topic)]
        for group in heard:
            group.open_messages.append(OpenMessage(self.count, topic, priority))
        return self.count, len(heard)

    def entries(self, topic: str) -> set[int]:
        """Numbers of messages of a topic that a group has not handled."""
        return {
            each.number
            for group in self.groups.values()
            for each in group.open_messages
            if each.topic == topic
        }

    def is_full(self, topic: str, priority: str, bound: int) -> bool:
        """Whether a channel is full for a priority."""
        share = {"critical": 1.1, "normal": 1.0, "low": 0.8}[priority]
        there = len(self.entries(topic))
        return there > 0 and there + 1 > bound * share


def is_increasing(numbers: Iterable[int]) -> bool:
    """Whether numbers only increase."""
    seen = list(numbers)
    return seen == sorted(seen)
