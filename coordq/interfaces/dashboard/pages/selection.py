"""Carries the IDs of a bulk action from its question to its confirmation.

The IDs travel in the form, because another process of the dashboard may get the confirmation, and
because Redis may be too full to store them.
"""

from __future__ import annotations

import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable, Sequence
from typing import Final

from coordq.base.wording import pluralize
from coordq.errors import InvalidInput
from coordq.interfaces.dashboard.page import Question, Visit

SELECTED_MAX: Final = 100_000
"""How many IDs fit into a form, even if they are all random."""
_TEXT_MAX: Final = 40 * SELECTED_MAX


def ask_about(verb: str, noun: str, ids: Sequence[str], text: str) -> Question:
    """Returns the question for an action on these tasks or messages."""
    label = f"{verb} {pluralize(min(len(ids), SELECTED_MAX), noun)}"
    if len(ids) > SELECTED_MAX:
        text += f" Repeat this for the other {len(ids) - SELECTED_MAX:,}, or use the command line."
    packed = zlib.compress(" ".join(ids[:SELECTED_MAX]).encode())
    params = {"selection": urlsafe_b64encode(packed).decode()}
    return Question(f"{label}?", text, label, params, is_destructive=verb != "Requeue")


def confirmed_ids(visit: Visit, find: Callable[[Visit], list[str]]) -> list[str]:
    """Returns the IDs that the question has counted. A form that skipped it selects them now."""
    if not visit.params["selection"]:
        return find(visit)
    unpacker = zlib.decompressobj()
    try:
        text = unpacker.decompress(urlsafe_b64decode(visit.params["selection"]), _TEXT_MAX)
    except ValueError, zlib.error:
        text = b""
    if not unpacker.eof:
        raise InvalidInput("The form's selection is damaged. Start the action again.")
    return text.decode(errors="replace").split()
