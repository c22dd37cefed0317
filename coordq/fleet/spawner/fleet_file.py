"""Reads fleet.toml, which says what groups of workers a machine runs, and how.

    name = "shop"                      # by default this machine's name
    url = "redis://10.0.0.5:6379"      # by default COORDQ_URL
    consensus = "etcd://a,b,c"         # by default COORDQ_CONSENSUS, if set

    [groups.mail]
    targets = ["./workers"]
    queues = ["urgent:3", "mail"]
    min = 1
    max = 8                            # or workers = 4

The keys that become options of a process come from the tables in `WorkerSettings` and
`SupervisorSettings`. All values are checked before any process starts. An error names the file, the
key and what to write.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Self, get_args

from pydantic import BaseModel, ConfigDict, Field, ValidationError, create_model, model_validator
from pydantic_core import ErrorDetails

from coordq.base.addresses import parse_bind, parse_member_address, parse_seeds
from coordq.base.file_reader import parse, read_text, unknown_key
from coordq.errors import InvalidInput
from coordq.fleet.spawner.fleet_file_fields import (
    AgentNames,
    Environment,
    FilledText,
    Flag,
    FleetName,
    Namespace,
    Targets,
    ZoneName,
    check_short_name,
    duration,
    number,
    validator_of,
    whole,
)
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.work.process.settings import DAY_S, options_of
from coordq.work.worker.settings import LEASE_BEATS_MIN, WorkerSettings

WORKERS_MAX: Final = 256
"""The maximum number of workers in one group on one machine."""
SUPERVISOR: Final = "supervisor"
"""The group name that is reserved for the supervisor."""
SHOWN_MAX: Final = 60
"""How many characters of an invalid value an error message shows."""
JUDGES_MIN: Final = 4
_KEYS_OF_JUDGES: Final = frozenset(
    {"targets", "judges", "judge_key", "concurrency", "start_timeout", "environment", "restart"}
)
JITTER: Final = 0.25
"""The maximum fraction by which a restart delay is randomly shortened."""


class Table(BaseModel):
    """The base model for a TOML table in the fleet file. Unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True)


def _table_of(settings: type[Any]) -> type[Table]:
    """Returns a model with the keys of a class of settings. A key with a dot is in a subtable."""
    tables: dict[str, dict[str, Any]] = {"": {}}
    for option in options_of(settings):
        if option.key:
            table, _, key = option.key.rpartition(".")
            checked_type = Annotated[Any, validator_of(option)]
            tables.setdefault(table, {})[key] = (checked_type, option.default)
    fields = tables.pop("")
    for table, its_fields in tables.items():
        model = create_model(table, __base__=Table, **its_fields)
        fields[table] = (model, model())
    return create_model(settings.__name__, __base__=Table, **fields)


def given_settings(config: Table, settings: type[Any]) -> dict[str, Any]:
    """Returns the settings that a table of the file sets, by the names of their fields."""
    given = {}
    for option in options_of(settings):
        subtable, _, key = option.key.rpartition(".")
        table = getattr(config, subtable) if subtable else config
        if key in table.model_fields_set:
            given[option.name] = getattr(table, key)
    return given


if TYPE_CHECKING:  # A type checker cannot follow a base class that is computed.
    WorkerKeys = Table
    SupervisorKeys = Table
else:
    WorkerKeys = _table_of(WorkerSettings)
    SupervisorKeys = _table_of(SupervisorSettings)


class RestartConfig(Table):
    """How often the spawner restarts a worker that exited, before it gives up."""

    max_restarts: Annotated[int, whole(0, 1000)] = 5
    """How many restarts a process may need within `window`."""
    window: Annotated[float, duration(1, DAY_S)] = 60.0
    """A process that needs more than `max_restarts` restarts within this time stays down."""
    initial_delay: Annotated[float, duration(0, 3600)] = 0.5
    """The delay before the first restart. It doubles with each further restart."""
    max_delay: Annotated[float, duration(0, 3600)] = 15.0
    """The longest delay before a restart."""

    @model_validator(mode="after")
    def _check_window(self) -> Self:
        if self.max_delay < self.initial_delay:
            raise ValueError(
                "max_delay is shorter than initial_delay: write max_delay = initial_delay or more"
            )
        waits = sum(
            min(self.max_delay, self.initial_delay * 2**doublings)
            for doublings in range(self.max_restarts)
        )
        if waits > self.window:
            raise ValueError(
                f"{self.max_restarts} restarts wait {waits:g}s together, so there are never "
                f"too many within {self.window:g}s: write a longer window, or a shorter max_delay"
            )
        return self

    def recent(self, deaths: Sequence[float], *, now: float) -> list[float]:
        """Returns the crash times that fall within the restart window."""
        return [moment for moment in deaths if now - moment < self.window]

    def wait_s(self, deaths: Sequence[float], *, now: float, chance: float) -> float | None:
        """Returns the delay before the next restart, or None if the restart limit is exceeded.

        Args:
            deaths: The times at which the process crashed, including the latest crash.
            chance: A random number from 0 to 1, used for jitter.
        """
        counted = len(self.recent(deaths, now=now))
        if counted > self.max_restarts:
            return None
        if not counted:
            return 0.0
        wait_s = min(self.max_delay, self.initial_delay * 2.0 ** (counted - 1))
        return wait_s * (1 - JITTER * chance)


class AutoscaleConfig(Table):
    """Controls when a group scales between its `min` and `max` sizes."""

    scale_up_age: Annotated[float, duration(0.1, DAY_S)] = 5.0
    """How long a group must be overloaded, with work waiting, before it grows."""
    utilisation: Annotated[float, number(0.05, 1)] = 0.7
    """The target fraction of slots in use.

    The group shrinks if it would stay below this target with fewer workers.
    """
    cooldown: Annotated[float, duration(0, DAY_S)] = 30.0
    """How long a worker must have been unnecessary before the group shrinks."""


class GroupConfig(WorkerKeys):
    """The settings of a process group: identical workers, or one process that runs judges."""

    targets: Targets
    """Files, folders or modules with tasks, relative to the fleet file."""
    workers: Annotated[int, whole(0, WORKERS_MAX)] | None = None
    """A fixed number of workers. Without this key and without `max`, the group has one."""
    min: Annotated[int, whole(0, WORKERS_MAX)] | None = None
    """The fewest workers of a group that scales. Defaults to 1, and can be 0."""
    max: Annotated[int, whole(1, WORKERS_MAX)] | None = None
    """The most workers. With this key, the group scales with its load."""
    zone: ZoneName | None = None
    """The zone of these workers. Defaults to the zone of the file."""
    start_timeout: Annotated[float, duration(1, 3600)] = 60.0
    """How long a worker may take to become ready.

    A rolling restart aborts if a worker takes longer.
    """
    environment: Environment = Field(default_factory=dict)
    """Environment variables for these workers, in addition to those of the file."""
    restart: RestartConfig = Field(default_factory=RestartConfig)
    """How often a worker that has exited is restarted."""
    autoscale: AutoscaleConfig = Field(default_factory=AutoscaleConfig)
    """When the group grows and shrinks. It needs `max`."""
    judges: AgentNames | None = None
    """The agents to run as judges. Their keys and the judge list are created at the first start.

    Each judge answers with the agent that has its name. The keys are written into a folder beside
    the list. Keep both across deploys, keep the keys out of version control, and run this group on
    only one machine. The fleet restarts judges like workers, and stops them after its workers.
    """
    judge_key: FilledText | None = None
    """The path of a judge's private key file. If set, the group runs that judge.

    Put that judge's `COORDQ_URL` into the group's `environment`.
    """

    @model_validator(mode="after")
    def _check_judges(self) -> Self:
        if not self.runs_judges:
            return self
        if self.judges is not None and self.judge_key is not None:
            raise ValueError("judges cannot be used with judge_key: write one or the other")
        if self.judges is not None and len(set(self.judges)) < JUDGES_MIN:
            raise ValueError(f"too few judges to outvote a faulty one: name at least {JUDGES_MIN}")
        if unused := sorted(self.model_fields_set - _KEYS_OF_JUDGES):
            raise ValueError(f"a group of judges has no workers: leave out {', '.join(unused)}")
        return self

    @property
    def runs_judges(self) -> bool:
        """Whether the group runs judges instead of workers."""
        return self.judges is not None or self.judge_key is not None

    @model_validator(mode="after")
    def _check_combinations(self) -> Self:
        scales = self.min is not None or self.max is not None
        if scales and self.workers is not None:
            raise ValueError("workers cannot be used with min or max: write one or the other")
        if "autoscale" in self.model_fields_set and not scales:
            raise ValueError("autoscale needs a range: write min and max instead of workers")
        if self.min is not None and self.max is None:
            raise ValueError("min needs max: write max as well")
        if self.max is not None and self.min_workers > self.max:
            raise ValueError(
                f"min = {self.min_workers} is above max = {self.max}: write min <= max"
            )
        worker = self.worker
        shortest_lease_s = LEASE_BEATS_MIN * worker.beat_s
        if worker.lease_s < shortest_lease_s:
            raise ValueError(
                f"lease is shorter than three heartbeats: write {shortest_lease_s:g}s or more"
            )
        if worker.health_port:
            raise ValueError(
                "each worker needs a port of its own: write health_port = 0, and let Prometheus "
                "find the ports at /targets of the supervisor"
            )
        return self

    @property
    def worker(self) -> WorkerSettings:
        """The settings of the group's workers."""
        return WorkerSettings(self.targets, **given_settings(self, WorkerSettings))

    @property
    def autoscales(self) -> bool:
        """Whether the size of the group changes with the load."""
        return self.max is not None

    @property
    def min_workers(self) -> int:
        """The smallest number of workers."""
        if not self.autoscales:
            return 1 if self.workers is None else self.workers
        return 1 if self.min is None else self.min


class SupervisorConfig(SupervisorKeys):
    """The supervisor that runs beside the groups."""

    enabled: Flag = True
    """Whether the supervisor runs."""
    zone: ZoneName | None = None
    """The zone of the supervisor. Defaults to the zone of the file."""
    environment: Environment = Field(default_factory=dict)
    """Environment variables for the supervisor, in addition to those of the file."""
    restart: RestartConfig = Field(default_factory=RestartConfig)
    """How often the supervisor is restarted after it has exited."""


class GossipConfig(Table):
    """Makes each worker, and the supervisor, a gossip member."""

    bind: FilledText
    """The address to bind, with a port range (HOST:FIRST-LAST) or any port (HOST:0).

    Each process takes a free port.
    """
    advertise: FilledText = ""
    """The host at which other machines reach this one."""
    seeds: FilledText = ""
    """Extra gossip addresses to contact, besides those listed in Redis, such as "a:7946,b:7946"."""

    @model_validator(mode="after")
    def _check_addresses(self) -> Self:
        host, ports = parse_bind(self.bind)
        if len(ports) == 1 and ports[0]:
            raise ValueError(f'each process needs a port: write bind = "{host}:7946-7999"')
        if self.advertise and parse_member_address(self.advertise)[1]:
            raise ValueError("each process has its own port: write advertise without one")
        parse_seeds(self.seeds)
        return self


class FleetFile(Table):
    """The content of a fleet file, which `coordq fleet up` reads.

    In `url`, `consensus`, `judge_key`, the keys of `gossip` and the values of `environment`,
    `${NAME}` stands for an environment variable. Targets are relative to the file. A duration is a
    number of seconds, or a string such as "2m". Unknown keys are errors.
    """

    name: FleetName | None = None
    """Name of this fleet in commands; by default the host name."""
    url: FilledText | None = None
    """The address of Redis. Defaults to `COORDQ_URL`."""
    consensus: FilledText | None = None
    """The address of etcd. Defaults to `COORDQ_CONSENSUS`, if that is set."""
    namespace: Namespace | None = None
    """The namespace. Defaults to the one in the URL, `COORDQ_NAMESPACE` or `main`."""
    zone: ZoneName | None = None
    """The default zone of all groups."""
    environment: Environment = Field(default_factory=dict)
    """Environment variables for all processes of the fleet."""
    supervisor: SupervisorConfig | None = None
    """With this table, the fleet also runs a supervisor."""
    gossip: GossipConfig | None = None
    """With this table, the processes of the fleet gossip."""
    groups: dict[str, GroupConfig] = Field(default_factory=dict)
    """The groups of workers, by name."""

    @model_validator(mode="after")
    def _check_not_empty(self) -> Self:
        if not self.groups and not self.has_supervisor:
            raise ValueError("there is nothing to run: write [groups.<name>] with its targets")
        return self

    @property
    def has_supervisor(self) -> bool:
        """Whether a supervisor runs beside the groups."""
        return self.supervisor is not None and self.supervisor.enabled


def read_file(path: Path, variables: Mapping[str, str]) -> FleetFile:
    """Reads a fleet file; `variables` are the values of ${NAME}.

    Raises InvalidInput (invalid-fleet-file).
    """
    try:
        text = read_text(path)
    except ValueError as error:
        raise _invalid(path, str(error)) from error
    return parse_file(text, path, variables)


def parse_file(text: str, path: Path, variables: Mapping[str, str]) -> FleetFile:
    """Parses the text of the fleet file at `path`. Raises InvalidInput (invalid-fleet-file)."""
    try:
        raw = parse(text, ".toml")
    except ValueError as error:
        raise _invalid(path, str(error)) from error
    _check_names(path, raw.get("groups"))
    try:
        return FleetFile.model_validate(raw, context={"variables": dict(variables)})
    except ValidationError as error:
        problems = [_sentence(details) for details in error.errors(include_url=False)]
        raise _invalid(path, *problems) from error


def _check_names(path: Path, groups: Any) -> None:
    """Validates the group names, which the pydantic models do not cover."""
    if not isinstance(groups, dict):
        return
    for name in groups:
        place = f"[groups.{name}]"
        if name == SUPERVISOR:
            raise _invalid(path, f"{place} is not a group: write [supervisor]")
        try:
            check_short_name("group", name)
        except InvalidInput as error:
            raise _invalid(path, f"{place} {error}") from error


def _invalid(path: Path, *problems: str) -> InvalidInput:
    shown = f" {problems[0]}" if len(problems) == 1 else "\n  " + "\n  ".join(problems)
    return InvalidInput(
        f"{path}:{shown}", code="invalid-fleet-file", file=str(path), problems=list(problems)
    )


def _sentence(error: ErrorDetails) -> str:
    """Formats a pydantic error as a sentence that gives the location and the fix."""
    *tables, key = [str(word) for word in error["loc"]] or [""]
    message = error["msg"].removeprefix("Value error, ")
    match error["type"]:
        case "model_type" | "dict_type":
            return f"{_place(tables)}{key}: write a table, [{'.'.join([*tables, key])}]"
        case "extra_forbidden":
            return f"{_place(tables)}{unknown_key(key, _model_of(tables).model_fields)}"
        case "missing":
            return f'{_place(tables)}{key} is missing: write {key} = ["./workers"]'
    if isinstance(error["input"], dict):  # Never show a whole table, as it may contain secrets.
        return f"{_place([*tables, key])}{message}"
    # The Redis and consensus URLs may contain a password.
    shown = "" if key in ("url", "consensus") else f" = {_shown(error['input'])}"
    return f"{_place(tables)}{key}{shown}: {message}"


def _place(tables: list[str]) -> str:
    return f"[{'.'.join(tables)}] " if any(tables) else ""


def _shown(value: Any) -> str:
    text = str(value).lower() if isinstance(value, bool) else repr(value)
    return text if len(text) <= SHOWN_MAX else text[: SHOWN_MAX - 3] + "..."


def _model_of(tables: list[str]) -> type[Table]:
    """Returns the model for a table path in the fleet file, such as ["groups", "mail"]."""
    model: type[Table] = FleetFile
    if tables[:1] == ["groups"]:
        model = GroupConfig
        tables = tables[2:]  # Skip "groups" and the group's name.
    for word in tables:
        annotation: Any = model.model_fields[word].annotation
        model = next(kind for kind in (annotation, *get_args(annotation)) if _is_table(kind))
    return model


def _is_table(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, Table)
