"""The registry of fleet spawners (`coordq fleet up`), and the commands that are sent to them."""

from __future__ import annotations

import json
from typing import Any, Final

from coordq.base.json_fields import parse_object
from coordq.base.untrusted_data import has_shape
from coordq.engine.call import Call, NamedArguments, named_call
from coordq.work.worker.remote_commands import COMMAND_TTL_MS

TTL_MS: Final = 10_000
"""A spawner that is silent for this long counts as gone, and its name is free."""

Facts = dict[str, Any]


def inbox_name(name: str) -> str:
    """Returns the name of the inbox through which a spawner receives commands."""
    return f"fleet.{name}"


def register_spawner(
    name: str, info: Facts, *, instance: str, replaced_instance: str = "", ttl_ms: int = TTL_MS
) -> Call[Facts | None]:
    """Registers a spawner, or renews its registration.

    Returns None on success, or the status of another running spawner that holds the name.

    Args:
        instance: This spawner's unique ID. `info` contains the same ID.
        replaced_instance: The ID of a dead spawner whose name is being taken over.
    """
    assert info["instance"] == instance, "the script compares it with the entry's owner"

    args: NamedArguments = {
        "name": name,
        "instance": instance,
        "former": replaced_instance,
        "ttl_ms": ttl_ms,
        "info": json.dumps(info, separators=(",", ":")),
    }
    return named_call(
        "spawner/register", 0, args, lambda held: parse_object(held) if held else None
    )


def unregister_spawner(name: str, *, instance: str) -> Call[bool]:
    """Unregisters a spawner at shutdown. Returns whether this instance still held the name."""
    return Call("spawner/unregister", 0, (name, instance), lambda reply: reply == 1)


def list_spawners() -> Call[list[Facts]]:
    """Returns the status of every running spawner, sorted by name."""

    def read(reply: Any) -> list[Facts]:
        return [info for info in map(parse_object, reply) if has_shape(info, {"name": str})]

    return Call("spawner/list", 0, (), read)


def send_spawner_command(name: str, message: Facts) -> Call[bool]:
    """Sends a command to a spawner.

    Returns False if no spawner with this name is running. `message` needs an `id`.
    """
    assert message["id"], "the spawner drops repetitions by their id"
    text = json.dumps(message, separators=(",", ":"))
    return Call("spawner/send_command", 0, (name, text, COMMAND_TTL_MS), lambda reply: reply == 1)
