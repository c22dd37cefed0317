"""The Redis keys of the bus, one function each, with their types; see `engine/keys.py`."""

from __future__ import annotations


def stream(root: str, place: str) -> str:
    """The STREAM with a channel's messages of one priority.

    `place` is the priority's letter (see `channel.LANES`) followed by the channel name.
    """
    return f"{root}bus:s:{place}"


def space(root: str, place: str) -> str:
    """The expiring LIST of tokens that wake publishers when a full channel has room again."""
    return f"{root}bus:space:{place}"


def groups(root: str) -> str:
    """The HASH of consumer groups and their settings. See lua/bus/lib/group.lua."""
    return f"{root}bus:groups"


def group_counters(root: str, group: str) -> str:
    """The HASH of a group's counters."""
    return f"{root}bus:g:{group}"


def unread_index(root: str, group: str) -> str:
    """The ZSET of streams with unread messages for a group, sorted by which to read next."""
    return f"{root}bus:unread-index:{group}"


def in_flight(root: str, group: str) -> str:
    """The ZSET of a group's delivered but unacknowledged messages.

    Each member is `<stream> <entry ID>`, and its score is the time of its redelivery.
    """
    return f"{root}bus:in-flight:{group}"


def marker(root: str, group: str) -> str:
    """The ZSET on which a group's idle consumers block. Adding a member wakes one consumer."""
    return f"{root}bus:marker:{group}"


def replies(root: str, requester: str) -> str:
    """The capped, expiring STREAM of replies to a client's requests."""
    return f"{root}bus:replies:{requester}"


def announcements(root: str) -> str:
    """The HASH of new messages that not all consumer groups have been notified of yet.

    See lua/bus/lib/announcement.lua.
    """
    return f"{root}bus:announcements"


def channels(root: str) -> str:
    """The ZSET of channels, scored by the time of their last message in milliseconds."""
    return f"{root}bus:channels"


def full_channels(root: str) -> str:
    """The SET of channels that filled up and have not drained. See lua/bus/lib/channel.lua."""
    return f"{root}bus:full-channels"


def dead_letters(root: str) -> str:
    """The STREAM of dead letters. See lua/bus/lib/dead_letter_message.lua."""
    return f"{root}bus:dead"


def copies(root: str) -> str:
    """The capped, expiring STREAM of message copies. See bus/lib/message_copies."""
    return f"{root}bus:copies"
