"""Members and events of gossip, as plain values."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from coordq.base.json_fields import JSONFields

METADATA_BYTES_MAX: Final = 512
BROADCAST_BYTES_MAX: Final = 256

MemberState = Literal["alive", "suspect", "dead", "left"]
GossipEventKind = Literal[
    "member-joined",
    "member-updated",
    "member-cut-off",
    "member-reconnected",
    "member-suspect",
    "member-recovered",
    "member-dead",
    "member-left",
    "broadcast",
    "events-lost",
]


@dataclass(frozen=True, slots=True)
class GossipMember(JSONFields):
    """A worker, supervisor or client, as this process has last heard of it."""

    name: str
    address: str
    """IP:PORT, for UDP and TCP."""
    state: MemberState
    metadata: dict[str, str]
    """What it says about itself. Workers set kind, zone, load, capabilities and redis."""

    @property
    def live(self) -> bool:
        """Whether it is alive, or only suspected."""
        return self.state in {"alive", "suspect"}

    @property
    def kind(self) -> str:
        """One of worker, supervisor and client."""
        return self.metadata.get("kind", "")

    @property
    def zone(self) -> str:
        """Its host, rack or site; empty if it names none."""
        return self.metadata.get("zone", "")

    @property
    def capabilities(self) -> tuple[str, ...]:
        """The capabilities of its agents, as far as they fit into 256 bytes."""
        names = self.metadata.get("capabilities", "").split(",")
        return tuple(name for name in names if name not in {"", "..."})

    @property
    def cut_off(self) -> bool:
        """Whether it is live, and says that it cannot reach Redis."""
        return self.live and self.metadata.get("redis") == "unreachable"


@dataclass(frozen=True, slots=True)
class GossipEvent:
    """Something that this process has heard about another member, or from it."""

    kind: GossipEventKind
    member: GossipMember
    """The member after the event; the sender of a broadcast; for events-lost this process."""
    data: bytes = b""
    """The content of a broadcast."""

    def to_json(self) -> dict[str, Any]:
        """As plain JSON; bytes that are not UTF-8 are escaped."""
        data = self.data.decode(errors="backslashreplace")
        return {"kind": self.kind, "member": self.member.to_json(), "data": data}


@dataclass(frozen=True, slots=True)
class GossipDatagram:
    """Data that another member has sent to this one alone."""

    sender: str
    data: bytes
