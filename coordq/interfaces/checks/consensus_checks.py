"""The checks of `coordq doctor` for etcd. They also run while Redis is down."""

from __future__ import annotations

import asyncio
import ipaddress
import socket
from collections.abc import Iterator
from typing import Final

from coordq.base.wording import pluralize
from coordq.coordination.advice.requirements import VOTERS_MAX, VOTERS_MIN
from coordq.coordination.consensus.etcd.version import grade_etcd_version
from coordq.coordination.consensus.model import ConsensusStatus
from coordq.coordination.consensus.open_store import open_store
from coordq.coordination.consensus.store_url import split_address
from coordq.errors import CoordqError, StoreAccessDenied
from coordq.interfaces.checks.finding import CheckFinding, Grade, finding

TIMEOUT_S: Final = 3.0
_UNFINISHED: Final = "Repeat the unfinished `coordq consensus add`, `replace` or `remove`"
_ADVICE: Final[dict[str, tuple[Grade, str]]] = {
    "unreachable": ("warn", "Start it, or run `coordq consensus replace {0} NEW`"),
    "wrong-identity": ("bad", "Name only the members of one cluster"),
    "catching-up": ("warn", _UNFINISHED),
    "voting": ("warn", ""),
}


def check_consensus(address: str) -> Iterator[CheckFinding]:
    """Checks the consensus store at `address`."""
    try:
        yield from asyncio.run(_check_store(address))
    except CoordqError as error:
        yield finding("consensus", "bad", str(error), code=error.code)


async def _check_store(url: str) -> list[CheckFinding]:
    store = open_store(url)
    try:
        status = await store.status(timeout_s=TIMEOUT_S)
        findings = list(check_status(status))
        if not any(voter.state == "voting" for voter in status.voters):
            return findings
        usage = await store.usage(timeout_s=TIMEOUT_S)
        grade: Grade = "ok" if usage and not usage.needs_attention else "warn"
        message = str(usage or "no member serves /metrics, so its free space is unknown")
        findings.append(finding("etcd-space", grade, message))
        try:
            if status.has_majority:
                await store.check_writable(timeout_s=TIMEOUT_S)
        except CoordqError as error:
            # A denied write is only a warning, since the login may be read-only on purpose.
            grade = "warn" if isinstance(error, StoreAccessDenied) else "bad"
            findings.append(finding("etcd-writes", grade, f"writes fail: {error}", code=error.code))
        return findings
    finally:
        await store.close()


def check_status(status: ConsensusStatus) -> Iterator[CheckFinding]:
    """Checks the etcd members: whether a majority is up, and their count, hosts and versions."""
    yield check_majority(status)
    yield from check_voters(status)
    voters = [voter for voter in status.voters if voter.state != "catching-up"]
    count = len(voters)
    if count % 2 == 0 or not VOTERS_MIN <= count <= VOTERS_MAX:
        message = (
            f"{pluralize(count, 'voter')}, of which {max(0, (count - 1) // 2)} may fail. Run 3, 5 "
            "or 7: an even number adds no fault tolerance, and more than 7 are slower"
        )
        yield finding("voter-count", "warn", message, voters=count)
    by_host: dict[str, list[str]] = {}
    for voter in voters:
        by_host.setdefault(_host_of(voter.address), []).append(voter.address)
    for addresses in by_host.values():
        if len(addresses) > 1:
            message = (
                f"{', '.join(addresses)} are on one host, and fail together. That is fine for "
                "development; in production give each voter its own machine"
            )
            yield finding("voter-hosts", "warn", message, addresses=addresses)
    for version in sorted({voter.version for voter in status.voters} - {""}):
        level, message = grade_etcd_version(version)
        grade: Grade = "bad" if level == "refuse" else level
        yield finding("etcd-version", grade, message, version=version)


def check_majority(status: ConsensusStatus) -> CheckFinding:
    """Checks that a majority of etcd's voting members is available."""
    voting = sum(voter.state == "voting" for voter in status.voters)
    message = f"{voting} of {len(status.voters)} voters vote, and a decision needs {status.quorum}"
    if not status.has_majority:
        readable = any(voter.state in ("voting", "catching-up") for voter in status.voters)
        message = f"no majority{', so only stale reads work' if readable else ''}: {message}"
    grade: Grade = "ok" if status.has_majority else "bad"
    return finding("consensus", grade, message, url=status.url, voting=voting, quorum=status.quorum)


def check_voters(status: ConsensusStatus) -> Iterator[CheckFinding]:
    """Yields a finding with advice for each etcd member that has a problem."""
    for voter in status.voters:
        if voter.state == "voting" and not voter.problem:
            continue
        grade, advice = _ADVICE[voter.state]
        if voter.state == "unreachable" and not status.has_majority:
            advice = "Check its address, or start it with its data"
        problem = voter.problem.rstrip(".")
        problem = f": {problem}" if problem else ""
        message = f"{voter.address} ({voter.state}){problem}. {advice.format(voter.address)}"
        yield finding("voter", grade, message.strip(), address=voter.address, state=voter.state)


def _host_of(address: str) -> str:
    """Returns the host's IP address, so that aliases compare equal, or "localhost" for loopback."""
    try:
        *_, socket_address = min(socket.getaddrinfo(*split_address(address)))
        ip = str(socket_address[0])
    except OSError, ValueError:
        return address.rpartition(":")[0]
    return "localhost" if ipaddress.ip_address(ip).is_loopback else ip
