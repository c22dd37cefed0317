"""The Redis keys of the bus, one function each, with their types; see `engine/keys.py`."""

from __future__ import annotations


def stream(root: str, place: str) -> str:
    """Messages of a channel and lane: STREAM named `<lane><channel>`, see bus/lib/channel."""
    return f"{root}bus:s:{place}"


def space(root: str, place: str) -> str:
    """Tokens that wake publishers when a full channel has room: LIST, expires."""
    return f"{root}bus:space:{place}"


def groups(root: str) -> str:
    """Consumer groups and their settings: HASH, see lua/bus/lib/group.lua."""
    return f"{root}bus:groups"


def group_counters(root: str, group: str) -> str:
    """A group's counters: HASH."""
    return f"{root}bus:g:{group}"


def unread_index(root: str, group: str) -> str:
    """Streams with something unread for a group, in order: ZSET."""
    return f"{root}bus:unread-index:{group}"


def in_flight(root: str, group: str) -> str:
    """Messages that a group's consumers hold: ZSET of `<stream> <entry>`, score = until when."""
    return f"{root}bus:in-flight:{group}"


def marker(root: str, group: str) -> str:
    """Markers that wake a group's idle consumers: ZSET, which they block on."""
    return f"{root}bus:marker:{group}"


def replies(root: str, requester: str) -> str:
    """Replies to a client's requests: STREAM, capped, expires."""
    return f"{root}bus:replies:{requester}"


def announcements(root: str) -> str:
    """Messages of which not all groups have been told: HASH, see lua/bus/lib/announcement.lua."""
    return f"{root}bus:announcements"


def channels(root: str) -> str:
    """Channels and when each was last published to: ZSET, score in milliseconds."""
    return f"{root}bus:channels"


def full_channels(root: str) -> str:
    """Channels that have become full and not drained since: SET, see lua/bus/lib/channel.lua."""
    return f"{root}bus:full-channels"


def dead_letters(root: str) -> str:
    """Dead letters of the bus: STREAM, capped, see lua/bus/lib/dead_letter_message.lua."""
    return f"{root}bus:dead"


def copies(root: str) -> str:
    """Copies of messages to mailboxes: STREAM, capped, expires, see bus/lib/message_copies."""
    return f"{root}bus:copies"
