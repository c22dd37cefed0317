"""The Redis keys of the bus, one function each, with their types; see `keys.py`."""

from __future__ import annotations


def stream(root: str, place: str) -> str:
    """Messages of a channel and lane: STREAM named `<lane><channel>`, see lua/lib/channel.lua."""
    return f"{root}bus:s:{place}"


def channel(root: str, channel: str) -> str:
    """A channel's counters and capacity: HASH, see lua/lib/channel.lua."""
    return f"{root}bus:ch:{channel}"


def channel_groups(root: str, channel: str) -> str:
    """The groups of a channel: HASH of group to +, or - while it is being removed."""
    return f"{root}bus:channel-groups:{channel}"


def pending_acks(root: str, channel: str) -> str:
    """How many groups have not acknowledged an entry: HASH, for entries of several groups."""
    return f"{root}bus:pending-acks:{channel}"


def channels(root: str) -> str:
    """Channels and when each was last published to: ZSET, score in milliseconds."""
    return f"{root}bus:channels"


def space(root: str, place: str) -> str:
    """Tokens that wake publishers when a full channel has room: LIST, expires."""
    return f"{root}bus:space:{place}"


def groups(root: str) -> str:
    """Consumer groups and their settings: HASH, see lua/lib/group.lua."""
    return f"{root}bus:groups"


def patterns(root: str) -> str:
    """Patterns of the groups that have any: HASH."""
    return f"{root}bus:patterns"


def version(root: str) -> str:
    """A counter of changes of groups and capacities: STRING."""
    return f"{root}bus:version"


def capacities(root: str) -> str:
    """Capacities of channels and patterns: HASH of `<entries> <bytes>`."""
    return f"{root}bus:capacities"


def removed_groups(root: str) -> str:
    """Removed groups whose messages are not all dropped yet: HASH, group to why."""
    return f"{root}bus:removed-groups"


def group(root: str, group: str) -> str:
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


def deferred(root: str, group: str, route: str) -> str:
    """Messages that wait for one listener: ZSET, expires, see lua/lib/listener_delivery.lua."""
    return f"{root}bus:deferred:{group}|{route}"


def delivery_notes(root: str, group: str) -> str:
    """Crashes and routes of a group's messages: HASH, expires."""
    return f"{root}bus:delivery-notes:{group}"


def group_versions(root: str, group: str) -> str:
    """A group's settings and listeners in each version of the code: HASH, expires."""
    return f"{root}bus:group-versions:{group}"


def group_members(root: str, group: str, version: str) -> str:
    """The workers that run a version of a group: ZSET, score = until when, expires."""
    return f"{root}bus:group-members:{group}|{version}"


def consumer_extended(root: str, consumer: str) -> str:
    """When a worker last extended all messages of a blocked child: STRING, expires."""
    return f"{root}bus:consumer-extended:{consumer}"


def consumers(root: str, group: str) -> str:
    """Consumers of a group and when each joined: HASH."""
    return f"{root}bus:consumers:{group}"


def consumer_heartbeats(root: str) -> str:
    """Consumers of all groups and their last calls: ZSET, score in milliseconds."""
    return f"{root}bus:consumer-heartbeats"


def exclusive_consumer(root: str, group: str) -> str:
    """The only consumer of a group, for causal order: STRING, expires."""
    return f"{root}bus:exclusive-consumer:{group}"


def last_receive(root: str, consumer: str) -> str:
    """The last messages of a consumer, for repeated calls: STRING, expires."""
    return f"{root}bus:last-receive:{consumer}"


def dead(root: str) -> str:
    """Dead letters of the bus: STREAM, capped, see lua/lib/dead_letter_message.lua."""
    return f"{root}bus:dead"


def delivery_log(root: str) -> str:
    """The groups that the newest messages went to, and those that dropped them: STRING, expires."""
    return f"{root}bus:delivery-log"


def older_delivery_log(root: str) -> str:
    """Earlier pages of the delivery log: STREAM, capped, expires, see lua/lib/delivery_log.lua."""
    return f"{root}bus:delivery-log:older"


def explicit_settings(root: str) -> str:
    """The settings that were named for each group, which listeners keep: HASH."""
    return f"{root}bus:explicit-settings"


def room_waits(root: str, channel: str) -> str:
    """The full channels for which the listeners of a channel wait: ZSET, expires."""
    return f"{root}bus:room-waits:{channel}"


def listener_nonces(root: str, owner: str) -> str:
    """What a listener has published for one message, for its later runs: HASH, expires."""
    return f"{root}bus:listener-nonces:{owner}"


def call_nonce(root: str, nonce: str) -> str:
    """The reply of a call, for repeated calls: STRING, expires."""
    return f"{root}bus:call-nonce:{nonce}"


def replies(root: str, requester: str) -> str:
    """Replies to a client's requests: STREAM, capped, expires."""
    return f"{root}bus:replies:{requester}"


def question_waits(root: str, resource: str) -> str:
    """Listeners that wait for an answer, by what they hold: ZSET, first shard only, expires."""
    return f"{root}bus:question-waits:{resource}"


def session(root: str, session_id: str) -> str:
    """A session: HASH, see lua/lib/session.lua."""
    return f"{root}bus:session:{session_id}"


def participants(root: str, session_id: str) -> str:
    """The participants of a session: HASH of name to `<state> <at> <nth> <role>`."""
    return f"{root}bus:participants:{session_id}"


def turn_nonces(root: str, session_id: str) -> str:
    """Turns by the nonces of their calls: HASH of nonce to `<turn> <message>`."""
    return f"{root}bus:turn-nonces:{session_id}"


def sessions(root: str) -> str:
    """Sessions and when each last changed: ZSET, score in milliseconds."""
    return f"{root}bus:sessions"


def sessions_due(root: str) -> str:
    """Sessions and when each has to be closed or deleted: ZSET, score in milliseconds."""
    return f"{root}bus:sessions:due"


def sessions_of(root: str, name: str) -> str:
    """The open sessions of a participant: ZSET, score in milliseconds."""
    return f"{root}bus:sessions:of:{name}"
