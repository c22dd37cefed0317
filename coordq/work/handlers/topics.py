"""Validates topic names, and matches them against patterns.

A topic consists of words with dots between them, such as `orders.created`. lua/bus/lib/topic.lua
matches in the same way; the two are tested against each other.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from functools import lru_cache
from typing import Final

from coordq.errors import InvalidInput

LENGTH_MAX: Final = 200
WORDS_MAX: Final = 16
RESERVED: Final = ("task", "flow", "worker", "fleet", "agent", "bus", "session")
"""The topic prefixes reserved for coordq's own events."""

_TOPIC: Final = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*\Z")
_PATTERN: Final = re.compile(r"(([A-Za-z0-9_-]+|\*)\.)*([A-Za-z0-9_-]+|\*\*?)\Z")
_RULE: Final = (
    "use words of ASCII letters, digits, '_' and '-' with dots between them, up to "
    f"{WORDS_MAX} words and {LENGTH_MAX} characters"
)


@lru_cache(maxsize=4096)
def _is_valid(shape: re.Pattern[str], text: str) -> bool:
    return len(text) <= LENGTH_MAX and text.count(".") < WORDS_MAX and shape.match(text) is not None


def check_topic(topic: object) -> str:
    """Validates and returns a topic for publishing. Raises InvalidInput (invalid-topic)."""
    if not isinstance(topic, str) or not _is_valid(_TOPIC, topic):
        wild = isinstance(topic, str) and "*" in topic
        hint = " Wildcards are for subscriptions." if wild else ""
        message = f"Topic {topic!r:.80} is not allowed: {_RULE}.{hint}"
    elif topic.partition(".")[0] in RESERVED:
        message = (
            f"Topic {topic!r} is reserved: {', '.join(RESERVED)} are for coordq's events. Begin "
            "with another word."
        )
    else:
        return topic
    raise InvalidInput(message, code="invalid-topic", topic=topic)


def check_pattern(pattern: object) -> str:
    """Validates and returns a topic pattern. Raises InvalidInput (invalid-topic).

    `*` stands for one word, `**` at the end for any number of words, even none.
    """
    if not isinstance(pattern, str) or not _is_valid(_PATTERN, pattern):
        raise InvalidInput(
            f"Pattern {pattern!r:.80} is not allowed: {_RULE}; '*' stands for one word, '**' at "
            "the end for any number.",
            code="invalid-topic",
            topic=pattern,
        )
    return pattern


def matches(pattern: str, topic: str) -> bool:
    """Returns whether `topic` matches `pattern`."""
    expected = pattern.split(".")
    words = topic.split(".")
    if expected[-1] == "**":
        expected.pop()
        words = words[: len(expected)]  # "**" matches all further words, or none
    return len(expected) == len(words) and all(
        expected_word in {"*", word} for expected_word, word in zip(expected, words, strict=True)
    )


def is_covered(pattern: str, others: Collection[str]) -> bool:
    """Returns whether every topic that `pattern` matches is also matched by one of `others`."""
    words = pattern.split(".")
    shapes = [words]
    if words[-1] == "**":
        words.pop()
        shapes = [words + ["*"] * count for count in range(WORDS_MAX - len(words) + 1)]
    # As a word of a topic, "*" is matched only by a wildcard.
    topics = [".".join(shape) for shape in shapes if shape]
    return all(any(matches(other, topic) for other in others) for topic in topics)


def includes_events(pattern: str) -> bool:
    """Returns whether a pattern matches topics of coordq's events."""
    return pattern.partition(".")[0] in RESERVED
