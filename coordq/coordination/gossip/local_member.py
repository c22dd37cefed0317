"""The gossip member that a worker, supervisor or client runs. It needs no Redis.

The member consists of a `GossipNode` and two threads. One thread reads events, answers queries and
reloads the key file. The other periodically contacts seeds and dead members, so that the sides of a
partition find each other.

A client's member joins when it is first needed, and again after a fork.
"""

from __future__ import annotations

import atexit
import json
import logging
import os
import random
import secrets
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass
from itertools import pairwise
from typing import Final, Self

from coordq.base import clock
from coordq.base.addresses import LOOPBACK, local_host_towards, resolve_seed
from coordq.base.background_tasks import BackgroundTasks
from coordq.base.json_fields import read_json
from coordq.base.process_local import ProcessLock
from coordq.base.untrusted_data import READ_ERRORS
from coordq.base.wording import join_names
from coordq.coordination.gossip.keyring import key_file, read_keyring
from coordq.coordination.gossip.model import (
    BROADCAST_BYTES_MAX,
    GossipDatagram,
    GossipEvent,
    GossipMember,
)
from coordq.coordination.gossip.node import GossipNode, GossipSubscription, kinship_version
from coordq.errors import (
    ClientClosed,
    CoordqError,
    GossipUnreachable,
    InvalidOption,
    PayloadTooLarge,
    invalid_message,
)

KEY_FILE_S: Final = 0.5
REJOIN_S: Final = 5.0
JOIN_AT_ONCE: Final = 3
REJOINING_MAX: Final = 16
"""Roughly how many members of the fleet contact seeds and dead members in each interval.

The number is limited, as in HashiCorp's Serf, because each contact transfers the whole member list.
"""
SEED_ROUNDS: Final = (0, 1, 8, 32, 128)
"""The boundaries of the batches in which a joining client tries its seed addresses.

The client tries the first seed alone, then the next seven, and so on.
"""
SPREAD_S: Final = 1.0
"""Roughly how long an update takes to reach all members."""
RELAYED_PER_S: Final = 200
"""How many member records a newly joined client passes on to other members per second.

After joining, a client gossips every member record that it received. This rate is used to estimate
how long that takes, and to delay the client's first broadcast until then.
"""
RESEND_S: Final = 0.25
GONE_MAX: Final = 1000
GONE_S: Final = 3600.0
"""How long a worker or supervisor that is dead or has left is remembered."""
_QUERY: Final = b"report?"

FindSeeds = Callable[[], Sequence[str]]

_log = logging.getLogger("coordq.gossip")
RESERVED_METADATA: Final = ("kind", "redis")


@dataclass(frozen=True, slots=True)
class MemberReport:
    """A gossip member's key IDs, version and probe counts, sent in reply to a query."""

    key_ids: list[str]
    kinship_version: str
    probes: int
    tcp_probes: int
    """How many of the member's probes succeeded over TCP after failing over UDP."""


class LocalMember:
    """A running member with blocking, thread-safe methods. It raises `GossipNode`'s errors."""

    def __init__(
        self,
        name: str,
        *,
        namespace: str,
        bind: str,
        advertise: str = "",
        metadata: Mapping[str, str],
    ) -> None:
        self.key_file = key_file()
        keys = read_keyring(self.key_file).keys
        self.node = GossipNode(
            name, namespace=namespace, keys=keys, bind=bind, advertise=advertise, metadata=metadata
        )
        self._pid = os.getpid()
        self._metadata = dict(metadata)
        self._seeds: tuple[str, ...] = ()
        self._find_seeds: FindSeeds | None = None
        self._gone: dict[str, tuple[float, GossipMember]] = {}
        """Workers and supervisors that died or left, with timestamps, oldest first."""
        self._reports: dict[str, MemberReport] | None = None
        """The members' answers to the current query, or None if no query is running."""
        self._spread_s = SPREAD_S * self.node.slowdown
        self._may_broadcast_at = clock.monotonic() + self._spread_s
        self._broadcast_at = float("-inf")
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._new_seeds = threading.Event()
        events = self.node.subscribe(KEY_FILE_S)
        self._threads = [
            BackgroundTasks.start_thread(self._repeat, action, name="coordq-gossip")
            for action in (lambda: self._listen(events), self._rejoin)
        ]
        atexit.register(self.close)

    @classmethod
    def join_as_client(
        cls, namespace: str, seeds: Sequence[str], find_seeds: FindSeeds | None = None
    ) -> Self:
        """Creates a client's gossip member, and joins the network with it.

        The member binds to a free port on the network interface that can reach the other members.

        Args:
            namespace: The coordq namespace of the members.
            seeds: Addresses of members to contact first.
            find_seeds: Looks up seeds if `seeds` is empty. It is called again whenever no worker or
                supervisor is among the live members.

        Raises:
            GossipUnreachable: There is no seed, or none answers.
        """
        if seeds:
            find_seeds = None
        elif find_seeds:
            seeds = find_seeds()
        if not seeds:
            raise GossipUnreachable(
                f"No worker or supervisor of namespace {namespace!r} gossips. Start them with "
                "--gossip HOST:PORT, or name members in COORDQ_GOSSIP."
            )
        addresses = [address for seed in seeds for address in resolve_seed(seed)]
        member = cls._join_any(namespace, addresses)
        if member is not None and member.node.address.startswith(LOOPBACK):
            remote = [
                peer.address for peer in member.members() if not peer.address.startswith(LOOPBACK)
            ]
            # This member is bound to a loopback address, from which it cannot reach members on
            # other machines. Join again through those members, to get an address that can.
            if remote:
                member.close()
                member = cls._join_any(namespace, remote)
                seeds = remote
        if member is None:
            raise GossipUnreachable(
                f"No gossip member answers at {join_names(list(seeds))}. Check that they run, that "
                f"TCP gets through, and that they have this key and the namespace {namespace!r}."
            )
        member._on_joined(seeds, find_seeds)  # noqa: SLF001 - it is of this class
        return member

    def _on_joined(self, seeds: Sequence[str], find_seeds: FindSeeds | None) -> None:
        busy_s = len(self.members()) / RELAYED_PER_S * self.node.slowdown
        self._may_broadcast_at = clock.monotonic() + self._spread_s + busy_s
        self._seeds = tuple(seeds)
        self._find_seeds = find_seeds

    @classmethod
    def _join_any(cls, namespace: str, addresses: Sequence[str]) -> Self | None:
        """Returns a new member that has reached one of the addresses, or None."""
        for first, end in pairwise(SEED_ROUNDS):
            hosts = {address: local_host_towards(address) for address in addresses[first:end]}
            # A member binds to one local address, so try a separate member for each interface.
            for host in dict.fromkeys(filter(None, hosts.values())):
                name = f"client.{os.getpid()}-{secrets.token_hex(4)}"
                bind = f"{host}:0"
                member = cls(name, namespace=namespace, bind=bind, metadata={"kind": "client"})
                member.node.join([address for address in hosts if hosts[address] == host])
                # Detect success from the member list, because `join` can report failure even though
                # a seed answered.
                if len(member.members()) > 1:
                    return member
                member.close()
        return None

    def set_seeds(self, seeds: Iterable[str]) -> None:
        """Sets the seeds. A background thread contacts any seed that is not a live member."""
        self._seeds = tuple(seeds)
        self._new_seeds.set()

    def members(
        self, *, zone: str | None = None, capability: str | None = None, gone: bool = False
    ) -> list[GossipMember]:
        """Returns the live members, sorted by name.

        With `gone`, it includes workers and supervisors that have recently died or left.
        """
        known: dict[str, GossipMember] = {}
        if gone:
            since = clock.monotonic() - GONE_S
            # Iterate over a copy, because another thread changes the dictionary.
            for ended_at, member in self._gone.copy().values():
                if ended_at > since:
                    known[member.name] = member
        known |= {member.name: member for member in self.node.members()}
        members = [known[name] for name in sorted(known)]
        if zone is not None:
            members = [member for member in members if member.zone == zone]
        if capability is not None:
            members = [member for member in members if capability in member.capabilities]
        return members

    def update_metadata(self, changes: Mapping[str, str | None]) -> None:
        """Updates the metadata. A value of None removes its key. Raises PayloadTooLarge."""
        with self._lock:
            merged = {**self._metadata, **changes}
            metadata = {key: value for key, value in merged.items() if value is not None}
            if metadata != self._metadata:
                self.node.set_metadata(metadata)
                self._metadata = metadata

    def broadcast(self, data: bytes) -> None:
        """Queues a broadcast for all other members.

        If this member has just joined, first waits for the other members to learn about it, because
        they drop broadcasts from unknown senders.
        """
        self._closed.wait(self._may_broadcast_at - clock.monotonic())
        self.node.broadcast(data)
        self._broadcast_at = clock.monotonic()

    def query(
        self, timeout_s: float, *, accept: Callable[[MemberReport], bool] = lambda _: True
    ) -> tuple[dict[str, MemberReport], list[GossipMember]]:
        """Asks every member for a `MemberReport` over UDP. Only one query may run at a time.

        A member is asked repeatedly until `accept` returns True for its report or the time is up.

        Returns the reports by member name, and a list of the members without an accepted report.
        The list includes workers and supervisors that appear dead, since they may still be running
        behind a network partition.
        """
        deadline = clock.monotonic() + timeout_s
        reports: dict[str, MemberReport] = {}
        self._reports = reports
        missing: list[GossipMember] = []
        while True:
            done = {name for name, report in reports.copy().items() if accept(report)}
            done.add(self.node.name)
            # Keep waiting for the members that had not answered in the previous round. A member can
            # briefly disappear from `members(gone=True)` while it is being declared dead.
            known = {member.name: member for member in missing if member.kind != "client"}
            known |= {member.name: member for member in self.members(gone=True)}
            missing = [
                member
                for member in known.values()
                if member.name not in done and member.state != "left"
            ]
            if not missing or clock.monotonic() >= deadline:
                self._reports = None
                return reports.copy(), missing
            for member in missing:
                self.node.send(member.name, _QUERY)
            self._closed.wait(RESEND_S)

    def reload_keys(self) -> None:
        """Reloads the keys from the key file, if there is one. Raises InvalidSetting."""
        if self.key_file is not None:
            with self._lock:
                self.node.set_keys(read_keyring(self.key_file).keys)

    def close(self) -> None:
        """Waits for the last broadcast to spread, then leaves. Does nothing after a fork."""
        if os.getpid() != self._pid:
            return
        atexit.unregister(self.close)
        self._closed.wait(self._broadcast_at + self._spread_s - clock.monotonic())
        self._closed.set()
        self._new_seeds.set()
        self.node.close()
        for thread in self._threads:
            thread.join(KEY_FILE_S)

    # -- Background gossip threads -----------------------------------------------------------------

    def _repeat(self, action: Callable[[], None]) -> None:
        """Repeats an action until the member is closed, and logs each new kind of failure once."""
        failure = ""
        while not self._closed.is_set():
            try:
                action()
                failure = ""
            except Exception as error:  # noqa: BLE001 - the next action may succeed
                if not self._closed.wait(RESEND_S) and str(error) != failure:
                    failure = str(error)
                    _log.warning("gossip: %s", failure)

    def _listen(self, events: GossipSubscription) -> None:
        until = clock.monotonic() + KEY_FILE_S
        while clock.monotonic() < until:
            heard = events.receive()
            if isinstance(heard, GossipDatagram):
                self._on_datagram(heard)
            elif heard is not None:
                self._remember(heard)
        self.reload_keys()

    def _remember(self, event: GossipEvent) -> None:
        member = event.member
        self._gone.pop(member.name, None)
        if not member.live and member.kind != "client":
            self._gone[member.name] = clock.monotonic(), member
            if len(self._gone) > GONE_MAX:
                del self._gone[next(iter(self._gone))]

    def _on_datagram(self, datagram: GossipDatagram) -> None:
        if datagram.data == _QUERY:
            report = MemberReport(self.node.key_ids(), kinship_version(), *self.node.probe_counts())
            self.node.send(datagram.sender, json.dumps(astuple(report)).encode())
        elif (reports := self._reports) is not None:
            with suppress(*READ_ERRORS):
                ids, version, probes, by_tcp, *_ = read_json(datagram.data)
                report = MemberReport(list(map(str, ids)), str(version), int(probes), int(by_tcp))
                reports[datagram.sender] = report

    def _rejoin(self) -> None:
        """Pauses, and then tries to reconnect to members that a partition may have cut off.

        It contacts a few seed addresses and one member that is believed to be dead.
        """
        self._new_seeds.wait(REJOIN_S * random.uniform(0.5, 1.5))
        self._new_seeds.clear()
        members = self.members(gone=True)
        live = {member.address for member in members if member.live}
        if random.random() * len(live) > REJOINING_MAX:
            return
        only_clients_left = all(member.kind == "client" for member in members if member.live)
        if self._find_seeds and only_clients_left:
            with suppress(CoordqError):  # Keep the previous seeds while Redis is down.
                self._seeds = tuple(self._find_seeds())
        seeds = list({address for seed in self._seeds for address in resolve_seed(seed)} - live)
        dead = list(
            {member.address for member in members if member.state == "dead"} - live - set(seeds)
        )
        chosen = random.sample(seeds, min(len(seeds), JOIN_AT_ONCE))
        chosen += random.sample(dead, min(len(dead), 1))
        if not chosen or self.node.join(chosen):
            return
        if seeds and len(self.node.members()) == 1:
            raise GossipUnreachable(
                "no seed answers, so this member is alone and keeps trying. Check that others run, "
                "that TCP gets through, and that all have the same key."
            )


def encode_broadcast(data: object) -> bytes:
    """Validates a broadcast and returns its bytes. A string is encoded as UTF-8.

    Raises InvalidInput (invalid-message) and PayloadTooLarge.
    """
    with suppress(UnicodeError):
        data = data.encode() if isinstance(data, str) else data
    if not isinstance(data, bytes):
        raise invalid_message(
            f"A broadcast must be bytes or valid Unicode: encode this {type(data).__name__}."
        )
    if len(data) > BROADCAST_BYTES_MAX:
        raise PayloadTooLarge(
            f"A broadcast may have {BROADCAST_BYTES_MAX} bytes, not {len(data):,}. Publish it on "
            "the bus, or broadcast where it can be found."
        )
    return data


class ClientMember:
    """Lazily creates one member for each process. Its methods block and are thread-safe."""

    def __init__(self, join: Callable[[], LocalMember]) -> None:
        self._join = join
        self._closed = False
        self._members: dict[int, LocalMember] = {}
        self._lock = ProcessLock()

    @property
    def joined(self) -> LocalMember | None:
        """The member of this process, if it has joined."""
        return self._members.get(os.getpid())

    def join(self) -> LocalMember:
        """Returns the member, joining if needed. Raises GossipUnreachable or InvalidSetting."""
        with self._lock:
            if self._closed:
                raise ClientClosed("This client is closed. Connect again.")
            if self.joined is None:
                self._members[os.getpid()] = self._join()
            return self._members[os.getpid()]

    def close(self) -> None:
        """Leaves the gossip network, after waiting for any join that is in progress."""
        with self._lock:
            self._closed = True
            if (member := self._members.pop(os.getpid(), None)) is not None:
                member.close()


def check_metadata(changes: Mapping[str, object]) -> None:
    """Raises InvalidOption for metadata that an application may not set."""
    for key, value in changes.items():
        if not key or not key.isprintable() or key in RESERVED_METADATA:
            raise InvalidOption(
                f"{key!r} cannot be set as gossip metadata: choose a printable key other than "
                f"{' and '.join(RESERVED_METADATA)}.",
                option=key,
            )
        if value is not None and not (isinstance(value, str) and value.isprintable()):
            raise InvalidOption(
                f"{key}={value!r:.60}: gossip metadata must be a printable string or None.",
                option=key,
            )
