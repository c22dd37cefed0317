"""Registers the members of a consumer group, and the listeners in each version of their code.

During a deploy, workers with different listeners share a group. A worker may then receive a message
for which it has no listener. The registry tells the worker whether to leave that message to another
code version. See lua/bus/lib/group_versions.lua.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

from coordq.base.content_hash import short_hash
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import read_each
from coordq.engine.call import Call, NamedArguments, named_call
from coordq.fleet.bus.calls.consumer_group import ConsumerGroup, encode_group

RENEW_S: Final = 10.0
"""How often a worker renews its registration. A registration is valid for three such intervals."""


class RegisteredListener(NamedTuple):
    """The description of a listener that a worker registers for other workers to read."""

    route: str
    """The listener's fingerprint, which is unrelated to task routes.

    Listeners have the same fingerprint if their name, kind, patterns and message schema are equal.
    """
    kind: str
    patterns: Sequence[str]


class GroupVersion(NamedTuple):
    """A consumer group as defined by one version of the code. Create it with `group_version`."""

    group: str
    id: str
    text: str
    """Three lines: the group's settings, its listeners as JSON, and the `explicit_settings`."""


def group_version(
    group: ConsumerGroup, listeners: Sequence[RegisteredListener], named: Sequence[int] = ()
) -> GroupVersion:
    """Returns the version of a group that has these settings and listeners.

    Args:
        named: The result of `explicit_settings`.
    """
    text = f"{encode_group(group)}\n{json.dumps(listeners, separators=(',', ':'))}\n"
    text += "".join(map(str, named))
    return GroupVersion(group.name, short_hash(text.encode()), text)


def register_listeners(
    shard: int,
    worker: str,
    version: GroupVersion,
    action: Literal["join", "renew", "leave", "quit"],
    named: Sequence[int] = (),
) -> Call[int]:
    """Starts, renews or ends a worker's membership of a group. Run it on every shard.

    Returns the group's own `max_deliveries`, which applies to listeners that do not set one.
    Returns 0 if the group has none, or if the membership ends.

    Args:
        worker: The name of the worker, or of a subscription's consumer.
        named: The `explicit_settings` of a subscription that is joining.
    """
    args: NamedArguments = {
        "action": action,
        "worker": worker,
        "group": version.group,
        "version": version.id,
        "text": version.text,
        "named": named,
    }
    return named_call("bus/register_listeners", shard, args, int)


def subscription_version(group: ConsumerGroup) -> GroupVersion:
    """Returns the `GroupVersion` for a consumer that subscribes directly, without listeners.

    The version contains only the group's settings.
    """
    patterns_hash = short_hash(" ".join(group.patterns).encode())
    return GroupVersion(group.name, patterns_hash, encode_group(group))


def renew_listeners(shard: int, worker: str, versions: Sequence[GroupVersion]) -> Call[set[str]]:
    """Renews a worker's group memberships without resending the groups' definitions.

    Returns the groups that could not be renewed this way. Call `register_listeners` for them.
    """
    args = (worker, *(word for version in versions for word in (version.group, version.id)))
    return Call("bus/renew_listeners", shard, args, set)


def retire_group(shard: int, group: str, successor: str) -> Call[str]:
    """Retires the consumer group of a listener that was removed or renamed.

    Without this, the group's unread messages would fill its topics and block publishers.

    `successor` is the renamed listener's new group, or "". The call returns one of these states:

    - "in-use": the group still has a live member, and keeps its messages.
    - "retired": the group stays subscribed, but a full channel may drop its messages.
    - "moving": some messages have moved to the successor. Call again for the rest.
    - "gone": the group no longer exists.
    """
    return Call("bus/retire_group", shard, (group, successor), str)


def get_listeners(
    shard: int, group: str, *, restarting: bool = False
) -> Call[list[list[RegisteredListener]]]:
    """Returns a group's listeners, with one list for each code version that a live worker runs.

    Args:
        restarting: Also append the versions that a worker ran in the last ten minutes.
    """
    args = (group, int(restarting))
    read = partial(read_each, "version of listeners", _read_version)
    return Call("bus/get_listeners", shard, args, lambda texts: read(zip(texts, strict=True)))


def _read_version(text: str) -> list[RegisteredListener]:
    _, listeners_json, *_ = text.split("\n")  # `GroupVersion.text` defines this format.
    return [
        RegisteredListener(str(route), str(kind), tuple(map(str, patterns)))
        for route, kind, patterns in read_json(listeners_json)
    ]
