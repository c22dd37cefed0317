"""The `coordq doctor` checks for gossip, judges and the agents' shared memory.

Most of these checks are skipped if their feature is not in use.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Final

from coordq.base import settings
from coordq.base.wording import join_names, pluralize
from coordq.errors import InvalidSetting
from coordq.interfaces.checks.finding import CheckFinding, Grade, finding
from coordq.interfaces.text_format import one_line

if TYPE_CHECKING:
    from coordq.coordination.gossip.local_member import LocalMember, MemberReport
    from coordq.coordination.gossip.model import GossipMember
    from coordq.interfaces.checks.inspection import Inspection

ANSWER_S: Final = 3.0
KINSHIP_WANTED: Final = (0, 5)
TCP_TRIED_MAX: Final = 3
TCP_PROBES_MIN: Final = 5
TCP_PROBES_SHARE: Final = 0.1


def check_gossip(inspection: Inspection) -> Iterator[CheckFinding]:
    """Joins the gossip cluster and queries each member over UDP. Raises GossipUnreachable."""
    from coordq.base.addresses import parse_seeds
    from coordq.coordination.gossip._sync.seeds import find_seeds
    from coordq.coordination.gossip.local_member import LocalMember
    from coordq.coordination.gossip.node import kinship_version
    from coordq.fleet.supervisor.membership.gossip_view import member_name

    client = inspection.client
    registered = find_seeds(client.engine)
    seeds = (*parse_seeds(settings.get("GOSSIP", "")), *registered.values())
    if not seeds:
        return
    try:
        own = LocalMember.join_as_client(client.namespace, seeds)
    except InvalidSetting as error:
        yield finding("gossip", "warn", f"not checked: {error}", code=error.code)
        return
    with closing(own):
        reports, silent = own.query(ANSWER_S)
        names = {member.name for member in own.members()} - {own.node.name}
        outside = sorted(name for name in registered if member_name(name) not in names)
        message = pluralize(len(names), "member")
        if outside:
            message += f"; only Redis knows {join_names(outside)}: check their key and address"
        yield finding("gossip", "warn" if outside else "ok", message, outside=outside)
        yield _check_udp(own, reports, silent)
        key_ids = own.node.key_ids()
    if len(key_ids) > 1 or any(report.key_ids != key_ids for report in reports.values()):
        message = "a rotation has not ended on all members. See `coordq fleet gossip rotate-key -h`"
        yield finding("gossip keys", "warn", message)
    member_versions = [report.kinship_version for report in reports.values()]
    yield check_versions([kinship_version(), *member_versions])


def _check_udp(
    own: LocalMember, reports: Mapping[str, MemberReport], silent: Sequence[GossipMember]
) -> CheckFinding:
    """Checks that gossip members can be reached over UDP.

    Gossip's health probes fall back to TCP. So if UDP is blocked, all members still look healthy,
    but updates spread slowly.
    """
    advice = "Open the gossip ports for UDP, in both directions"
    if silent:
        names = [member.name for member in silent]
        if own.node.join([member.address for member in silent[:TCP_TRIED_MAX]]):
            message = f"TCP gets through, UDP does not: {join_names(names)}. {advice}"
            return finding("gossip UDP", "bad", message, members=names)
        message = f"no answer by UDP or TCP from {join_names(names)}: down, or behind a firewall"
        return finding("gossip UDP", "warn", message, members=names)
    names = sorted(
        name
        for name, report in reports.items()
        if report.tcp_probes >= max(TCP_PROBES_MIN, report.probes * TCP_PROBES_SHARE)
    )
    if names:
        message = f"{join_names(names)} often reached other members only by TCP. {advice}"
        return finding("gossip UDP", "warn", message, members=names)
    return finding("gossip UDP", "ok", "every member answers a datagram from here", members=[])


def check_versions(versions: Sequence[str]) -> CheckFinding:
    """Warns if any member runs an outdated version of the gossip library, kinship."""
    oldest = min(versions, key=_release)
    if _release(oldest) >= KINSHIP_WANTED:
        return finding("kinship", "ok", f"{oldest} or newer", version=oldest)
    message = (
        f"{oldest} may call a healthy member dead for a moment after a partition has healed. Tasks "
        "are safe. Run on all members: pip install 'kinship>=0.5'"
    )
    return finding("kinship", "warn", message, version=oldest)


def _release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d{1,9}", version)[:2]))


def check_judges(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks that COORDQ_JUDGES_FILE lists enough judges.

    It also warns if COORDQ_OPERATOR_PUBLIC_KEY, which verifies who signed the list, is not set.
    """
    if (file := settings.get("JUDGES_FILE")) is None:
        return
    from coordq.coordination.verdicts.judges.files import read_judge_list

    judges = inspection.client.judges.list(read_judge_list(file).group)
    admitted = len(judges.active)
    needed = 3 * judges.faults + 1
    grade: Grade = "ok"
    message = f"version {judges.version} of the list: {admitted} admitted, {needed} needed"
    if admitted < needed:
        grade = "bad"
        message = f"{message}. Run `coordq judges admit`"
    elif settings.get("OPERATOR_PUBLIC_KEY") is None:
        grade = "warn"
        message += ". Whoever can write the file chooses the judges: set COORDQ_OPERATOR_PUBLIC_KEY"
    yield finding("judges", grade, message, admitted=admitted, needed=needed)


def check_sqlite(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks that SQLite supports full-text search, which the agents' shared memory needs."""
    from coordq.coordination.memory.tiers.calls import tier_status

    client = inspection.client
    try:
        from coordq.coordination.memory.stores.sqlite_store import NO_FULL_TEXT, has_full_text
    except ImportError:
        message = "This Python was built without sqlite3, which memory needs. Use another."
    else:
        if has_full_text():
            return
        message = NO_FULL_TEXT
    yield finding("sqlite", "bad" if client.engine.run(tier_status()).used else "warn", message)


def check_cold_store(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks the cold store, which holds the old entries of the agents' shared memory.

    The store must be reachable, and old entries must actually be moved there.
    """
    from coordq.coordination.memory.tiers._sync.cold_tier import ColdTier
    from coordq.coordination.memory.tiers.calls import IN_REDIS, tier_status

    engine = inspection.client.engine
    if not engine.run(tier_status()).used and settings.get("MEMORY_STORE") is None:
        return
    cold = ColdTier(engine)
    chosen = cold.chosen()
    try:
        _, status = cold.open()
        if chosen.store is not None:
            chosen.store.identity()
    finally:
        cold.close()
    message = f"cold memory is in {cold.describe()}"
    grade: Grade = "ok"
    if chosen.store is not None and status.warm > 1.2 * cold.limits.warm:
        grade = "warn"
        message = f"{status.warm:,} entries are still warm: see the supervisor's log; {message}"
    elif status.is_nearly_full:
        grade = "warn"
        message = f"the memory is nearly full, and will then reject new entries; {message}"
    elif status.identity == IN_REDIS and chosen.store is not None:
        grade = "warn"
        message = f"the fleet does not use {chosen.shown} yet: {message}"
    elif chosen.store is None:
        grade = "info"
    yield finding("cold-store", grade, one_line(message), warm=status.warm)
