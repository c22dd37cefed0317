"""The phrases that describe an agent, for routing."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

from coordq.fleet.routing.model import PHRASE_MAX, PHRASES_MAX

_SEPARATOR: Final = re.compile(r"[\n;]+|(?<=[.!?])\s+")
_WORD_JOINT: Final = re.compile(r"[-_.:]+")


def phrases(
    interests: str, capabilities: Iterable[str] = (), domain: Any = None
) -> tuple[str, ...]:
    """Each sentence, line or part before a `;` of its interests, then its domain and capabilities.

    A capability counts by its words, `code-review` as "code review". An agent without any of these
    has no phrases, and gets no texts.
    """
    parts = [part.strip(" .\t") for part in _SEPARATOR.split(interests)]
    if isinstance(domain, str):
        parts.append(domain.strip())
    parts += [_WORD_JOINT.sub(" ", name).strip() for name in sorted(capabilities)]
    short = dict.fromkeys(text[:PHRASE_MAX] for text in parts if text)
    return tuple(short)[:PHRASES_MAX]
