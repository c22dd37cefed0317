"""The settings of a supervisor, which are passed to `run_supervisor`."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final, Literal

from coordq.work.process.settings import DAY_S, ProcessSettings, Seconds, option

_YEAR_S: Final = 365 * DAY_S
_OF_THE_LEADER: Final = (
    "lease_s",
    "on_minority",
    "audit_every_s",
    "dead_retention_s",
    "event_retention_s",
    "stuck_after_s",
)


@dataclass(frozen=True, slots=True)
class SupervisorSettings(ProcessSettings):
    """All settings of one supervisor, and the table of its options."""

    lease_s: Seconds = option(
        "--leader-lease",
        "Another supervisor can lead when the leader is silent for this time.",
        default=3.0,
        range=(0.2, 300),
        key="lease",
    )
    on_minority: Literal["auto", "read-only", "continue"] = option(
        "--on-minority",
        "What to do when most workers are unreachable. auto: read-only if Redis has also lost a "
        "replica; with a consensus store, read-only without a majority of its voters.",
        default="auto",
        key="on_minority",
    )
    """Whether the fleet becomes read-only when most workers are unreachable.

    - "read-only": it always does.
    - "continue": it never does.
    - "auto": it does only if Redis has also lost replicas, because the missing workers could then
      be using a promoted replica.

    With a consensus store, "auto" and "read-only" make the fleet read-only when no majority of the
    store's servers is reachable. "auto" then ignores the number of reachable workers.
    """
    audit_every_s: Seconds = option(
        "--audit-every",
        "Time between consistency checks of the data in Redis.",
        default=60.0,
        range=(0.1, DAY_S),
        key="audit_every",
    )
    dead_retention_s: Seconds = option(
        "--dead-retention",
        "Delete dead letters older than this. Default: keep all.",
        default=0.0,
        range=(0, 10 * _YEAR_S),
        key="dead_retention",
    )
    event_retention_s: Seconds = option(
        "--event-retention",
        "Delete events older than this. Default: keep about the newest 8,000.",
        default=0.0,
        range=(0, 10 * _YEAR_S),
        key="event_retention",
    )
    stuck_after_s: Seconds = option(
        "--stuck-after",
        "Report a flow as stuck after this time without progress.",
        default=300.0,
        range=(0.1, _YEAR_S),
        key="stuck_after",
    )

    def check(self) -> None:
        """Raises InvalidOption or InvalidInput (invalid-name) for invalid settings."""
        self.check_options("supervisor")

    @property
    def lease_ms(self) -> int:
        """The leader's lease in milliseconds."""
        return round(self.lease_s * 1000)

    def of_the_leader(self) -> dict[str, Any]:
        """Returns the settings that apply to the whole fleet while this supervisor leads."""
        return {name: getattr(self, name) for name in _OF_THE_LEADER}
