"""Reports and changes the membership of an etcd cluster.

Members are changed one at a time. A new member joins as a learner, which does not vote, and is
promoted once it has caught up.
"""

from __future__ import annotations

import asyncio
import logging
import re
import shlex
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from coordq.base import clock
from coordq.coordination.consensus.etcd.endpoints import NO_ANSWER, OTHER_CLUSTER, EtcdEndpoints
from coordq.coordination.consensus.etcd.gateway import EtcdJSON, EtcdRequestFailed
from coordq.coordination.consensus.model import ConsensusStatus, VoterStatus
from coordq.coordination.consensus.store_url import parse_address
from coordq.errors import (
    InvalidInput,
    InvalidOption,
    NoMajority,
    NotFound,
    OutcomeUnknown,
    Refused,
    StoreAccessDenied,
    StoreFull,
    UnsafeServer,
)

POLL_S: Final = 0.2
PROBE_S: Final = 2.0
_UNHEALTHY: Final = "unhealthy cluster"
_REFUSALS: Final = {
    _UNHEALTHY: "etcd wants its members connected for 5 s; remove those that are lost first",
    "not enough started members": "too few running members would be left; start the others",
    "too many learner": "etcd has another learner; finish adding it, or remove it",
    "in sync with leader": "the new member has not caught up; see its log",
}
_log = logging.getLogger("coordq.consensus")


@dataclass(slots=True)
class _MemberChange:
    """A requested membership change and its progress."""

    old: list[str]
    new: str = ""
    peer_url: str = ""
    sent: bool = False
    """Whether a request was sent, so that the cluster's membership may have changed."""
    waits_for: str = ""
    start_command: str = ""


class EtcdMembers:
    """Reads and changes the membership of an etcd cluster.

    A membership change takes several steps. The next step is chosen from the current member list,
    so any client can resume an interrupted change.

    Args:
        barrier: Waits until the member at an address has applied all earlier commits.
    """

    def __init__(
        self, endpoints: EtcdEndpoints, *, barrier: Callable[[str], Awaitable[object]]
    ) -> None:
        self._endpoints = endpoints
        self._barrier = barrier

    async def status(self, timeout_s: float) -> ConsensusStatus:
        """Probes all known addresses, and then any further members that their replies list."""
        endpoints = self._endpoints
        probe_s = min(timeout_s / 2, PROBE_S)
        views: list[tuple[bool, list[EtcdJSON]]] = []
        probe = partial(self._probe, views=views, timeout_s=probe_s)
        probed = {
            voter.address: voter for voter in await asyncio.gather(*map(probe, endpoints.addresses))
        }
        _, members = max(views, key=lambda view: view[0], default=(False, []))
        listed = [(self._addresses(member)[0], member) for member in members]
        others = {address for address, _ in listed} - set(probed)
        probed |= {voter.address: voter for voter in await asyncio.gather(*map(probe, others))}
        voters = []
        for address, member in sorted(listed, key=lambda pair: list(probed).index(pair[0])):
            voter = replace(probed[address], id=f"{int(member['ID']):x}")
            if member.get("isLearner"):
                voter = replace(voter, state="catching-up", problem="")
            voters.append(voter)
        voters = voters or list(probed.values())
        voting = [voter.address for voter in voters if voter.state != "catching-up"]
        voters += [
            voter
            for voter in probed.values()
            if voter.state == "wrong-identity" and voter.address not in voting
        ]
        return ConsensusStatus(
            "etcd",
            endpoints.url.with_addresses(voting).shown,
            tuple(voters),
            quorum=len(voting) // 2 + 1,
            has_majority=any(fresh for fresh, _ in views),
        )

    async def _probe(
        self, address: str, *, views: list[tuple[bool, list[EtcdJSON]]], timeout_s: float
    ) -> VoterStatus:
        """Returns the status of one member.

        Args:
            views: Collects a `(confirmed_by_majority, members)` pair for each member list received.
        """
        endpoints = self._endpoints
        voter = VoterStatus(address, "", "unreachable")
        try:
            async with asyncio.timeout(timeout_s):
                began = clock.monotonic()
                reply = await endpoints.http.request(address, "/version", None)
                took_ms = 1000 * (clock.monotonic() - began)
                voter = replace(voter, version=reply.get("etcdserver", ""), round_trip_ms=took_ms)
                endpoints.versions[address] = voter.version
                views.append((False, await _until_answered(endpoints.list_members, address)))
                is_leader, problem = await _until_answered(self._own_status, address)
                voter = replace(voter, state="voting", is_leader=is_leader, problem=problem)
                views.append((True, await _until_answered(self._fresh_members, address)))
        except (StoreFull, UnsafeServer) as error:
            return replace(voter, problem=error.message)
        except (EtcdRequestFailed, TimeoutError) as failure:
            state = "wrong-identity" if str(failure) == OTHER_CLUSTER else voter.state
            return replace(voter, state=state, problem=f"{str(failure) or NO_ANSWER}.")
        return voter

    async def _own_status(self, address: str) -> tuple[bool, str]:
        """Returns whether an etcd member is the Raft leader, and the alarms that it reports."""
        with suppress(StoreAccessDenied):  # Some etcd versions report the status only to root.
            reply = await self._endpoints.call(address, "/v3/maintenance/status", {})
            alarms = ", ".join(text.strip() for text in reply.get("errors", []) if "alarm" in text)
            problem = alarms and f"etcd takes no writes: {alarms}. See `etcdctl alarm list`."
            return reply.get("leader") == reply["header"]["member_id"], problem
        return False, ""

    async def _fresh_members(self, address: str) -> list[EtcdJSON]:
        await self._barrier(address)
        return await self._endpoints.list_members(address)

    def _addresses(self, member: EtcdJSON) -> list[str]:
        """Returns a member's client addresses, derived from its peer URL if it never started."""
        peer = member["peerURLs"][0].partition("://")[2]
        return self._endpoints.addresses_of(member) or [_shift_port(peer, -1)]

    async def change(self, *, add: str | None, remove: Sequence[str], timeout_s: float) -> None:
        """Adds `HOST:PORT` or `HOST:PORT=PEER_URL`, and removes the members in `remove`.

        Logs the command for starting the new member, and waits for that member to join. Raises
        Refused on timeout. Repeating the call resumes the change.
        """
        change = _MemberChange([parse_address(address) for address in remove])
        if add is not None:
            change.new, change.peer_url = _parse_new_member(add, self._endpoints.http.scheme)
        if change.new in change.old:
            raise InvalidOption(f"{change.new} cannot replace itself. Remove it, and then add it.")
        deadline = clock.monotonic() + timeout_s
        advance = partial(self._advance, change)
        try:
            while not await self._endpoints.run(advance, timeout_s=deadline - clock.monotonic()):
                if change.waits_for:
                    await asyncio.sleep(POLL_S)
        except NoMajority as error:
            unfinished = "The change of voters is not finished; repeat it to resume."
            if change.waits_for:
                raise Refused(
                    f"{unfinished} It waits because {change.waits_for}",
                    start_command=change.start_command,
                ) from None
            if change.sent:
                raise OutcomeUnknown(f"{unfinished} {error}") from None
            raise

    async def _advance(self, change: _MemberChange, address: str) -> bool:
        """Performs the next step of a membership change. Returns True if no step was left."""
        members = await self._fresh_members(address)
        old = [member for member in members if set(self._addresses(member)) & set(change.old)]
        new = [
            member
            for member in members
            if change.peer_url in member["peerURLs"] or change.new in self._addresses(member)
        ]
        if any(member in old for member in new):
            raise InvalidOption(f"{change.new} needs another peer URL than the member it replaces.")
        if not (change.new or change.sent):
            self._check_known(change.old, members)
        if change.new and not new:
            await self._add_learner(change, address, old)
        elif new and not new[0].get("name"):  # The new member has no name until it has started.
            self._ask_to_start(change, new[0], members)
        elif new and new[0].get("isLearner"):
            await self._request(change, address, "promote", {"ID": new[0]["ID"]})
        elif old:
            if all(member in old or member.get("isLearner") for member in members):
                raise InvalidOption("That would remove all voters. Add others first.")
            await self._remove_one(change, address, old)
        else:
            return True
        return False

    def _check_known(self, addresses: list[str], members: list[EtcdJSON]) -> None:
        """Raises NotFound for an address that is neither a member nor in the store's URL.

        An address that is only in the URL may belong to a member that was already removed.
        Accepting that address makes it safe to repeat the removal.
        """
        known = set(self._endpoints.url.addresses).union(*map(self._addresses, members))
        if unknown := sorted(set(addresses) - known):
            raise NotFound(
                f"{unknown[0]} is not a voter; see `coordq consensus status`. If it was removed "
                "already, leave it out."
            )

    async def _add_learner(self, change: _MemberChange, address: str, old: list[EtcdJSON]) -> None:
        # Fail if the member to replace is not in the cluster. Make an exception if the store's URL
        # lists its address, because an earlier, interrupted call may already have removed the
        # member.
        if not (old or change.sent or set(change.old) <= set(self._endpoints.url.addresses)):
            raise NotFound(
                f"{change.old[0]} is not a voter; see `coordq consensus status`. If it was "
                f"removed already, only add {change.new}."
            )
        learner = {"peerURLs": [change.peer_url], "isLearner": True}
        refusal = await self._request(change, address, "add", learner)
        if refusal == _UNHEALTHY and old:
            voter = await self._probe(change.old[0], views=[], timeout_s=PROBE_S)
            # If the member being replaced is down, remove it first. etcd rejects new members while
            # any member is down.
            if voter.state != "voting":
                await self._remove_one(change, address, old)

    async def _remove_one(self, change: _MemberChange, address: str, old: list[EtcdJSON]) -> None:
        """Asks etcd to remove each member of `old` in turn, and stops after the first success.

        etcd rejects a removal that would leave it without a majority.
        """
        for member in old:
            if not await self._request(change, address, "remove", {"ID": member["ID"]}):
                return

    async def _request(self, change: _MemberChange, address: str, verb: str, body: EtcdJSON) -> str:
        """Sends one membership change to etcd.

        Returns "" if etcd committed the change. If etcd rejected the change, returns the reason as
        a key of `_REFUSALS`.
        """
        change.sent = True
        try:
            await self._endpoints.call(address, f"/v3/cluster/member/{verb}", body)
        except EtcdRequestFailed as failure:
            for refusal, reason in _REFUSALS.items():
                if refusal in str(failure):
                    change.waits_for = f"{reason}."
                    return refusal
            raise
        change.waits_for = ""
        return ""

    def _ask_to_start(self, change: _MemberChange, new: EtcdJSON, members: list[EtcdJSON]) -> None:
        scheme = self._endpoints.http.scheme
        peer_url = new["peerURLs"][0]
        names = {
            member["ID"]: member.get("name") or f"member-{int(member['ID']):x}"
            for member in members
        }
        peers = [f"{names[member['ID']]}={url}" for member in members for url in member["peerURLs"]]
        options = {
            "name": names[new["ID"]],
            "initial-cluster-state": "existing",
            "initial-cluster": ",".join(peers),
            "initial-advertise-peer-urls": peer_url,
            "listen-peer-urls": _listen_url(peer_url),
            "advertise-client-urls": f"{scheme}://{change.new}",
            "listen-client-urls": _listen_url(f"{scheme}://{change.new}"),
            "pre-vote": "true",
            "auto-compaction-retention": "1h",
        }
        command = shlex.join(["etcd", *(f"--{name}={value}" for name, value in options.items())])
        change.waits_for = (
            f"{change.new} has not started. Start it with an empty data directory, and the TLS and "
            f"timing options of the other members: {command}"
        )
        if command != change.start_command:
            change.start_command = command
            _log.warning("The learner %s", change.waits_for)


async def _until_answered[T](ask: Callable[[str], Awaitable[T]], address: str) -> T:
    """Retries a request after each timeout, so that a slow member is not reported as down."""
    while True:
        try:
            return await ask(address)
        except EtcdRequestFailed as failure:
            if str(failure) != NO_ANSWER:
                raise


def _parse_new_member(text: str, scheme: str) -> tuple[str, str]:
    """Returns a new member's client address and peer URL.

    By default, the peer port is the client port plus one, as with 2379 and 2380.
    """
    client_address, separator, peer_url = text.partition("=")
    address = parse_address(client_address)
    if not separator:
        peer_url = f"{scheme}://{_shift_port(address, 1)}"
    match = re.fullmatch(r"(https?://)(.+:\d+)", peer_url)
    if match is None:
        raise InvalidInput(
            f"Write the peer URL of {address} as in {address}=https://HOST:2380.",
            code="invalid-url",
        )
    return address, match[1] + parse_address(match[2])


def _shift_port(address: str, by: int) -> str:
    return re.sub(r"\d+$", lambda port: str(int(port[0]) + by), address)


def _listen_url(url: str) -> str:
    """Replaces a host name with 0.0.0.0, since etcd listens only on IP addresses and localhost."""
    return re.sub(r"//(?!\[|[\d.]+:|localhost:)[^:]+", "//0.0.0.0", url)
