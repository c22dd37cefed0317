"""Operations on the topology, on shard 0."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.base.json_fields import JSONFields
from coordq.base.untrusted_data import count_or_zero
from coordq.base.wording import one_line
from coordq.engine.call import Call, NamedArguments, named_call, paged
from coordq.errors import Conflict, UnrecognizedData
from coordq.fleet.topology.model import Topology, encode_topology, load_topology


@dataclass(frozen=True, slots=True)
class TopologyVersion(JSONFields):
    """One version of the topology."""

    version: int
    """The version number, or 0 if no topology was ever set."""
    topology: Topology | None = None
    """The topology, or None if this version lets all agents send to each other.

    It is also None for a past version that cannot be parsed.
    """
    set_ms: int = 0
    """When this version was set, in milliseconds since 1970 on the Redis clock."""
    set_by: str = ""
    reason: str = ""


def set_topology(
    topology: Topology | None,
    *,
    expected_version: int | None = None,
    by: str,
    reason: str = "",
    epoch: int | None = None,
) -> Call[int]:
    """Sets the topology, and returns its version. Raises Conflict or StaleEpoch.

    Setting an identical topology does not create a new version.

    Args:
        topology: A validated topology, or None to remove the topology.
        expected_version: The version that must be current, or None for any.
        epoch: The leader's epoch, or None for an operator.
    """

    def read(reply: Any) -> int:
        done, version = reply
        if not done:
            raise version_conflict(version, expected_version)
        return int(version)

    text, who, why, summary = stored_texts(topology, by, reason)
    args: NamedArguments = {
        "epoch": "" if epoch is None else epoch,
        "expect": "" if expected_version is None else expected_version,
        "text": text,
        "who": who,
        "why": why,
        "summary": summary,
    }
    return named_call("topology/set", 0, args, read)


def stored_texts(topology: Topology | None, by: str, reason: str) -> tuple[str, str, str, str]:
    """Returns the topology, who set it, why, and a summary, as they are stored."""
    return (
        "" if topology is None else encode_topology(topology),
        one_line(by) or "-",
        one_line(reason),
        "none: all agents may send to each other" if topology is None else topology.describe(),
    )


def version_conflict(version: int, expected: int | None) -> Conflict:
    """Returns the error for an update whose expected version is not the current version."""
    return Conflict(
        f"The topology is version {version} now, not {expected}: read it again.",
        version=version,
        expected=expected,
    )


def get_topology(
    known: int | None = None, set_ms: int | None = None
) -> Call[TopologyVersion | None]:
    """Returns the current topology, or None if the caller's cached copy is still current.

    `known` is the version of the cached copy, and `set_ms` is the time at which that version was
    set. Raises UnrecognizedData.
    """

    def read(reply: Any) -> TopologyVersion | None:
        if len(reply) == 1:
            return None
        current = _read(*reply)
        *_, stored_text = reply
        if current.topology is None and stored_text:
            raise UnrecognizedData(
                f"The topology (version {current.version}, by {current.set_by}) cannot be read: "
                "another version of coordq may have written it. Set it again, or upgrade.",
                version=current.version,
            )
        return current

    args = ("" if known is None else known, "" if set_ms is None else set_ms)
    return Call("topology/get", 0, args, read)


def get_history() -> Call[tuple[TopologyVersion, ...]]:
    """Returns the last versions, newest first, up to 32."""

    def read(reply: Any) -> tuple[TopologyVersion, ...]:
        _, rows = reply
        # Remove duplicates. An entry can appear twice if the topology is updated between two pages.
        entries = dict.fromkeys(map(tuple, rows))
        return tuple(_read(*entry) for entry in entries)

    return paged("topology/history", 0, (), read)


def _read(version: int, at_ms: str, set_by: str, reason: str, text: str) -> TopologyVersion:
    return TopologyVersion(
        int(version),
        load_topology(text) if text else None,
        count_or_zero(at_ms),
        set_by,
        reason,
    )
