"""The settings that workers and supervisors share, and the columns of their tables of options.

A field that is declared with `option` is a row of such a table. The command's flags, the keys of a
fleet file and the checks of ranges are all derived from these rows.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import Any, Final, Literal, NamedTuple, get_args, get_origin, get_type_hints

from coordq.base.names import check_choice, check_name
from coordq.base.number_validation import check_range

DAY_S: Final = 86_400

type Seconds = float
"""Users write it as a duration, such as 90 or "5m"."""
type Port = int | None


class ProcessOption(NamedTuple):
    """A setting that users can choose."""

    name: str
    """The name of its field."""
    type: Any
    default: Any
    flag: str
    """The command-line flags with their placeholder, such as "--max-rss MB"."""
    help: str
    range: tuple[float, float] | None = None
    key: str = ""
    """Its key in a fleet file, such as "limits.max_rss". Empty if a fleet file has no such key."""
    click: dict[str, Any] | None = None
    """Further arguments for `click.option`."""

    @property
    def long_flag(self) -> str:
        """The first flag, such as "--max-rss"."""
        return self.flag.split()[0].partition("/")[0]

    @property
    def choices(self) -> tuple[str, ...]:
        """The allowed values, if the type is a `Literal`."""
        return get_args(self.type) if get_origin(self.type) is Literal else ()


def option(flag: str, text: str = "", *, default: Any, **columns: Any) -> Any:
    """Declares a field that users can set. `columns` are further fields of `ProcessOption`."""
    metadata = {"default": default, "flag": flag, "help": text, **columns}
    if isinstance(default, dict):
        return field(default_factory=default.copy, metadata=metadata)
    return field(default=default, metadata=metadata)


def options_of(settings: type[Any]) -> list[ProcessOption]:
    """Returns the table of a class of settings, with the rows of `ProcessSettings` at the end."""
    types = get_type_hints(settings)
    rows = sorted(fields(settings), key=attrgetter("kw_only"))
    return [
        ProcessOption(row.name, types[row.name], **row.metadata) for row in rows if row.metadata
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessSettings:
    """The settings that a worker and a supervisor both have."""

    url: str | None = None
    """The address of Redis; None for COORDQ_URL or the embedded server."""
    namespace: str | None = None
    consensus: str | None = field(default=None, repr=False)
    """The address of the consensus store.

    With None, a worker reads COORDQ_CONSENSUS, and a Redis lease elects the leading supervisor.
    """
    name: str = option("--name", "Name shown in lists. Default: the host's name.", default="")
    """A unique suffix is added to it."""
    zone: str = option(
        "--zone", "Host, rack or site that fails as a whole. Default: the host's name.", default=""
    )
    gossip: str = option(
        "--gossip HOST:PORT",
        "Listen for gossip at this address. Port 0 or a range FIRST-LAST picks a free port.",
        default="",
    )
    gossip_advertise: str = option(
        "--gossip-advertise HOST[:PORT]",
        "The address at which other gossip members reach this one.",
        default="",
    )
    gossip_seeds: str = option(
        "--gossip-seeds HOST:PORT,...",
        "Gossip members to join besides those in Redis, also COORDQ_GOSSIP.",
        default="",
    )
    health_port: Port = option(
        "--health-port",
        "Port for /healthz and /metrics, or 0 for any free port.",
        default=None,
        range=(0, 65_535),
        key="health_port",
    )
    health_host: str = option(
        "--health-host", "Address of the health port.", default="127.0.0.1", key="health_host"
    )
    log_format: Literal["text", "json"] = option("--log-format", default="text")
    log_level: Literal["debug", "info", "warning", "error"] = option("--log-level", default="info")
    spawner_fds: tuple[int, ...] = option(
        "--spawner-fds", default=(), click={"hidden": True, "allow_from_autoenv": False}
    )
    """The pipes to the spawner that started this process, if any. See `spawner_link.py`."""

    def check_options(self, kind: str) -> None:
        """Raises InvalidOption or InvalidInput (invalid-name) if an option has an invalid value.

        Args:
            kind: What the process is called in a message, such as "worker".
        """
        for row in options_of(type(self)):
            value = getattr(self, row.name)
            if row.range and value is not None:
                check_range(row.name, value, *row.range)
            if row.choices:
                check_choice(row.name, value, row.choices)
        if self.zone:
            check_name("zone", self.zone)
        if self.name:
            check_name(kind, self.name)
