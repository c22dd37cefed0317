"""Tells whether two calls of `ctx.spawn` ask for the same child."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic import BaseModel
from pydantic_core import to_json


def spawn_digest(task: Any, args: Mapping[str, Any] | None) -> str:
    """A digest of the child's name and arguments that is the same in every process."""
    name = task if isinstance(task, str) else getattr(task, "name", None)
    try:
        text = _canonical([name, args or {}])
    except (ValueError, RecursionError):
        text = b""  # making the task refuses them, and says why
    return hashlib.blake2b(text, digest_size=12).hexdigest()


def _canonical(value: Any) -> bytes:
    """Like JSON, with keys and the members of sets in sorted order."""
    if isinstance(value, BaseModel):
        value = dict(iter(value))
    elif dataclasses.is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return b"{%b}" % b",".join(sorted(map(_canonical, value.items())))
    if isinstance(value, set | frozenset):
        return b"[%b]" % b",".join(sorted(map(_canonical, value)))
    if isinstance(value, list | tuple):
        return b"[%b]" % b",".join(map(_canonical, value))
    if isinstance(value, str):
        return ascii(str.__str__(value)).encode()
    if isinstance(value, Iterator):  # reading it would use it up
        return b"iterator"
    # the text of an unknown object may hold its address, which differs from run to run
    return to_json(value, bytes_mode="hex", fallback=lambda other: type(other).__name__)
