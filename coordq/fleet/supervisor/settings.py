"""The settings of a supervisor; `run_supervisor` runs one."""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Any, Final, Literal

from coordq.base.names import check_choice, check_name
from coordq.base.number_validation import check_range

_YEAR_S: Final = 365 * 86_400
_OF_THE_LEADER: Final = (
    "lease_s",
    "on_minority",
    "audit_every_s",
    "dead_retention_s",
    "event_retention_s",
    "stuck_after_s",
)


@dataclass(frozen=True, slots=True)
class SupervisorSettings:
    """All settings of one supervisor. Times are seconds."""

    url: str | None = None
    """The address of Redis; None for COORDQ_URL or the embedded server."""
    namespace: str | None = None
    consensus: str | None = dataclasses.field(default=None, repr=False)
    """The address of the store that elects the leader; None for lease mode."""
    name: str = ""
    """Shown in lists; a suffix makes it unique. Empty for the host's name."""
    zone: str = ""
    """Host, rack or site: machines that fail together. Empty for the host's name."""
    lease_s: float = 3.0
    """How long a leader may lead without a confirmation; another one may lead after that."""
    on_minority: Literal["auto", "read-only", "continue"] = "auto"
    """What happens when most workers cannot be reached. auto: read-only if Redis has replicas,
    because only then the others may be working on another Redis. With a consensus store the
    voters count in place of the workers; read-only: both count; continue: neither."""
    audit_every_s: float = 60.0
    """How often the data is audited."""
    dead_retention_s: float = 0.0
    """Dead letters older than this are deleted; 0: only those above the limit of 10,000."""
    event_retention_s: float = 0.0
    """Events older than this are deleted; 0: only those above the limit of about 8,000 entries."""
    stuck_after_s: float = 300.0
    """A flow is reported as stuck if nothing in it has ended for so long, and nothing can go on."""
    gossip: str = ""
    """HOST:PORT of its gossip member; the port may be 0 or FIRST-LAST. Empty for no gossip."""
    gossip_advertise: str = ""
    """HOST or HOST:PORT at which others reach the member, if that differs."""
    gossip_seeds: str = ""
    """Members to join, as `a:7946,b:7946`, besides those in Redis. Empty for COORDQ_GOSSIP."""
    health_port: int | None = None
    """Serve /healthz, /readyz and /metrics on this port; 0 for any free one, None for no server."""
    health_host: str = "127.0.0.1"
    log_format: Literal["text", "json"] = "text"
    log_level: str = "info"
    spawner_fds: tuple[int, ...] = ()
    """File descriptors of the spawner that started it, see `spawner_link.py`; empty without one."""

    def check(self) -> None:
        """Raises InvalidOption or InvalidInput (invalid-name) for invalid settings."""
        check_range("lease_s", self.lease_s, 0.2, 300)
        check_range("audit_every_s", self.audit_every_s, 0.1, 86_400)
        check_range("dead_retention_s", self.dead_retention_s, 0, 10 * _YEAR_S)
        check_range("event_retention_s", self.event_retention_s, 0, 10 * _YEAR_S)
        check_range("stuck_after_s", self.stuck_after_s, 0.1, _YEAR_S)
        check_choice("on_minority", self.on_minority, ("auto", "read-only", "continue"))
        if self.zone:
            check_name("zone", self.zone)
        if self.name:
            check_name("supervisor", self.name)

    @property
    def lease_ms(self) -> int:
        """The leader's lease in milliseconds."""
        return round(self.lease_s * 1000)

    def of_the_leader(self) -> dict[str, Any]:
        """Returns the settings that apply to the whole fleet while this supervisor leads."""
        return {name: getattr(self, name) for name in _OF_THE_LEADER}
