# Generated from ../api.py by scripts/generate: do not edit.
"""`client.gossip`: membership and small broadcasts, exchanged directly without Redis."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, Self

from coordq.base import clock, settings
from coordq.base.addresses import parse_seeds
from coordq.base.durations import Duration
from coordq.coordination.gossip.local_member import (
    ClientMember,
    LocalMember,
    check_metadata,
    encode_broadcast,
)
from coordq.coordination.gossip.model import GossipEvent, GossipMember
from coordq.coordination.gossip.node import GossipSubscription
from coordq.coordination.gossip.seed_reader import read_seeds
from coordq.engine.redis_url import RedisURL, parse
from coordq.engine.sync_concurrency import run_in_thread, sleep
from coordq.work.tasks import arguments

if TYPE_CHECKING:
    from coordq._sync.client import Client

POLL_S: Final = 0.05


class GossipAPI:
    """The client's gossip member, which joins on first use and leaves when the client is closed.

    The seeds come from `connect(gossip=)` or COORDQ_GOSSIP. If neither is set, the client reads
    seeds from Redis on the first call, and again in the background if all workers and supervisors
    disappear. Nothing else needs Redis. All methods raise GossipUnreachable if no seed answers, and
    InvalidSetting if the gossip key or the `gossip` extra is missing.

    Each member probes another twice a second, and passes news on ten times a second. Members that
    lack the CPU for that answer late and are suspected, which happens when hundreds of them share a
    few cores. COORDQ_GOSSIP_SLOWDOWN multiplies the intervals.

    A supervisor counts a member as dead only after gossip has reported it dead for five seconds,
    because a member that was merely slow soon refutes the report.
    """

    def __init__(self, redis: RedisURL, seeds: str | None = None) -> None:
        configured = parse_seeds(settings.get("GOSSIP", "") if seeds is None else seeds)
        self._member = ClientMember(
            lambda: LocalMember.join_as_client(
                redis.namespace, configured, lambda: read_seeds(redis)
            )
        )

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client. Raises ClientClosed."""
        client._check_open()  # noqa: SLF001 - not for users
        return cls(client.engine.address, client.gossip_seeds)

    def join(self) -> str:
        """Joins the gossip network if necessary, and returns this client's member name."""
        return (self._joined()).node.name

    def members(
        self, *, zone: str | None = None, capability: str | None = None, gone: bool = False
    ) -> list[GossipMember]:
        """Returns the members that are alive or suspected, this client included, sorted by name.

        A worker is one member, however many child processes it has. It publishes this metadata:

        - `kind`: "worker". Other members have "supervisor" or "client".
        - `zone`: the worker's `--zone`, or else its host.
        - `load`: the share of its slots that are busy. The larger the fleet, the less often it is
          updated.
        - `capabilities`: the capabilities of its agents, up to 256 bytes.
        - `redis`: "unreachable" while it cannot reach Redis.

        Args:
            zone: Only members in this zone.
            capability: Only members that have this capability.
            gone: Also include the workers and supervisors that this client saw die or leave in the
                last hour.
        """
        return (self._joined()).members(zone=zone, capability=capability, gone=gone)

    def events(self, *, timeout: Duration | None = None) -> Iterator[GossipEvent]:
        """Yields membership changes and broadcasts that arrive after this call.

        A client that has not joined yet does so when the iteration begins. A consumer that falls
        4,096 events behind gets `events-lost`, and should read `members` again.

        The kinds are `member-joined`, `member-updated`, `member-suspect`, `member-recovered`,
        `member-dead`, `member-left`, `member-cut-off`, `member-reconnected` and `broadcast`. These
        are the views of one member, so a member that is reported dead may be back a moment later.

        Args:
            timeout: Seconds after which the iteration ends. By default, it never ends.

        Raises:
            InvalidOption: A time is not valid (`invalid-time`).
        """
        timeout_s = arguments.timeout("timeout", timeout)
        member = self._member.joined
        subscription = None if member is None else member.node.subscribe()
        return self._read(subscription, math.inf if timeout_s is None else timeout_s)

    def broadcast(self, data: bytes | str) -> None:
        """Sends up to 256 bytes to all other members: at most once each, in no particular order.

        A string is sent as UTF-8. Right after joining, the call waits until the other members know
        the sender, which takes 1 second plus 1 second for every 200 members.

        Raises:
            PayloadTooLarge: The value is too large.
            InvalidInput: The message is not valid (`invalid-message`).
        """
        encoded = encode_broadcast(data)
        member = self._joined()
        run_in_thread(lambda: member.broadcast(encoded))

    def set_metadata(self, /, **changes: str | None) -> None:
        """Updates this client's metadata. A value of None removes its key.

        Members that join later also receive the metadata. Its total size is limited to 512 bytes.

        Raises:
            PayloadTooLarge: The value is too large.
            InvalidOption: An argument is not valid.
        """
        check_metadata(changes)
        member = self._joined()
        run_in_thread(lambda: member.update_metadata(changes))

    def close(self) -> None:
        """Leaves the gossip network. Closing the client calls this method."""
        run_in_thread(self._member.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _joined(self) -> LocalMember:
        return self._member.joined or run_in_thread(self._member.join)

    def _read(
        self, subscription: GossipSubscription | None, timeout_s: float
    ) -> Iterator[GossipEvent]:
        subscription = subscription or (self._joined()).node.subscribe()
        deadline = clock.monotonic() + timeout_s
        while True:
            yield from run_in_thread(subscription.pending_events)
            if clock.monotonic() >= deadline:
                return
            sleep(POLL_S)


def connect_gossip(seeds: str | None = None, *, namespace: str | None = None) -> GossipAPI:
    """Returns the API of `client.gossip`, even while Redis is down. It joins on first use.

    Args:
        seeds: HOST:PORT,HOST:PORT. By default, COORDQ_GOSSIP, or the seeds that are registered in
            the Redis at COORDQ_URL.
        namespace: By default, `?ns=` in COORDQ_URL, COORDQ_NAMESPACE or "main", as for `connect`.

    Raises:
        InvalidOption: An argument is not valid.
        InvalidInput: A name is not valid (`invalid-name`), or the address is not valid
            (`invalid-url`).
    """
    return GossipAPI(parse(namespace=namespace), seeds)
