"""The fleet settings that a consensus store keeps, and their copy in Redis.

The settings are the topology, the expected fleet size, and operators' overrides of agent profiles.
They are stored as a single value. They therefore share one version number, and one compare-and-set
writes them all.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Final, NamedTuple

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import reading
from coordq.engine.call import Argument, Call, NamedArguments, named_call

NO_OVERRIDES: Final = "{}"
OVERRIDES_PAGE: Final = 100


@dataclass(frozen=True, slots=True)
class StoredTopology:
    """A version of the topology, with the fields of lua/topology/lib/topology.lua."""

    version: int = 0
    set_ms: int = 0
    text: str = ""
    set_by: str = ""
    reason: str = ""
    summary: str = ""


@dataclass(frozen=True, slots=True)
class StoredSettings:
    """The fleet settings, which the consensus store keeps as a single value."""

    topology: StoredTopology = field(default_factory=StoredTopology)
    expected_size: int = 0
    overrides: dict[str, str] = field(default_factory=dict)
    """Each agent's profile overrides as a JSON string, by agent name."""
    overrides_by: str = "operator"
    """The operator who last changed an agent's overrides."""
    epoch: int = 0
    """The epoch of the latest leader. Leaders with older epochs cannot change the settings."""
    unbound_us: int = 0
    """The value of Redis's `StoreBinding.unbound_us` when these settings were imported from Redis.

    That field records when the fleet last stopped using a consensus store. If Redis now has a later
    time, the fleet has since run without the store. These settings are then outdated, and are
    imported again.
    """

    def with_overrides(self, agent: str, text: str, *, by: str) -> StoredSettings:
        """Returns these settings with one agent's overrides replaced."""
        merged = (self.overrides | {agent: text}).items()
        kept = {name: overrides for name, overrides in merged if overrides != NO_OVERRIDES}
        return self if kept == self.overrides else replace(self, overrides=kept, overrides_by=by)

    def encode(self) -> bytes:
        """Returns the settings as compressed JSON.

        Compression pays off because a large topology repeats each agent's name many times.
        """
        return zlib.compress(json.dumps(asdict(self)).encode())

    @classmethod
    def decode(cls, stored: bytes) -> StoredSettings:
        """Reads what `encode` wrote. Raises UnrecognizedData."""
        advice = "Another version may have written it. Upgrade, or use another store."
        with reading("The record of the fleet's settings in the consensus store", advice):
            fields = read_json(zlib.decompress(stored))
            return cls(**fields | {"topology": StoredTopology(**fields["topology"])})


def copy_settings(store_id: str, version: int, settings: StoredSettings) -> Call[bool]:
    """Builds the call that starts copying the settings from the consensus store to Redis.

    The call returns False if Redis already has newer settings. It may raise WrongConsensusStore.
    """
    topology = settings.topology
    args: NamedArguments = {
        "id": store_id,
        "adopted": settings.unbound_us,
        "copy": version,
        "size": settings.expected_size,
        "version": topology.version,
        "at_ms": topology.set_ms,
        "text": topology.text,
        "who": topology.set_by,
        "why": topology.reason,
        "summary": topology.summary,
    }
    return named_call("supervisor/copy_settings", 0, args, bool)


def copy_overrides(
    version: int, settings: StoredSettings, agents: Sequence[str], *, last: bool
) -> Call[bool]:
    """Copies some agents' profile overrides from the consensus store's settings to Redis.

    Returns False if copying another version of the settings has started in the meantime.
    """
    pairs = [text for name in agents for text in (name, settings.overrides.get(name, NO_OVERRIDES))]
    args: tuple[Argument, ...] = (version, int(last), settings.overrides_by, *pairs)
    return Call("supervisor/copy_overrides", 0, args, bool)


class CommittedSettings(NamedTuple):
    """A version of the settings in a store."""

    store_id: str
    version: int
    settings: StoredSettings
