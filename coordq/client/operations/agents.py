"""Operations on the registry of agents, shared by both clients."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from coordq.client.consensus.fleet_settings import write_in_lease_mode
from coordq.client.consensus.fleet_store import FleetStore
from coordq.client.operations.operation import Operation
from coordq.clock import monotonic
from coordq.errors import AgentNotFound, Conflict, InvalidOption, Refused, WrongConsensusStore
from coordq.fleet import own_changes
from coordq.fleet.agents import registry
from coordq.fleet.agents.agent_profile import (
    TTL_S,
    check_agent_name,
    make_profile,
    overrides_text,
    parse_json_object,
)
from coordq.fleet.agents.directory import (
    ALL_STATES,
    ONLINE,
    STATES,
    AgentQuery,
    AgentView,
    Directory,
)
from coordq.fleet.agents.registry import RegistryDelta, StandIn, UpdateResult
from coordq.fleet.stored_settings import NO_OVERRIDES, StoredSettings
from coordq.names import check_name
from coordq.number_validation import is_number, whole
from coordq.wording import join_names

TRIES: Final = 20
"""How often a change is merged with concurrent ones before it is a conflict."""
LIMIT_MAX: Final = 10_000


def update_directory(directory: Directory, *, afresh: bool = False) -> Operation[None]:
    """Updates the local copy of the registry.

    afresh: also the heartbeats, however recent they are.
    """
    began_s = monotonic()
    is_changed = own_changes.AGENTS.changed_since(directory.read_s)
    live = afresh or is_changed or directory.is_stale(began_s)
    news: RegistryDelta = yield registry.get_agents(directory.revision, live=live)
    directory.apply(news, began_s)


def get(directory: Directory, name: str) -> Operation[AgentView]:
    """Reads one agent as it is now. Raises AgentNotFound."""
    check_agent_name(name)
    yield from update_directory(directory, afresh=True)
    view = directory.get(name)
    if view is None:
        raise agent_not_found(directory, name)
    return view


def agent_not_found(directory: Directory, name: str) -> AgentNotFound:
    """Makes the error for an unknown name."""
    names = join_names(directory.names()) or "none yet"
    return AgentNotFound(f"There is no agent {name!r}; there are: {names}.", name=name)


def make_query(
    *,
    role: str = "",
    capabilities: Collection[str] = (),
    task: str = "",
    zone: str = "",
    text: str = "",
    max_load: float | None = None,
    state: str = "online",
) -> AgentQuery:
    """Builds a query from checked conditions. Raises InvalidOption, InvalidInput (invalid-name)."""
    for kind, name in (("role", role), ("task", task), ("zone", zone)):
        if name:
            check_name(kind, name)
    if isinstance(capabilities, str) or not isinstance(capabilities, Collection):
        raise InvalidOption(
            f"capabilities={capabilities!r} is not a list of names.", option="capabilities"
        )
    if not isinstance(text, str):
        raise InvalidOption(f"text={text!r} is not text.", option="text")
    _check_load("max_load", max_load)
    if state not in ("online", "all", *STATES):
        raise InvalidOption(
            f"state={state!r}: use one of online, all, {', '.join(STATES)}.", option="state"
        )
    states = {"online": ONLINE, "all": ALL_STATES}.get(state, frozenset((state,)))
    names = frozenset(check_name("capability", one) for one in capabilities)
    return AgentQuery(role, names, task, zone, text, max_load, states)


def check_limit(limit: object) -> int | None:
    """Returns `limit` if it is a number of agents, or None. Raises InvalidOption."""
    return None if limit is None else whole("limit", limit, 1, LIMIT_MAX)


def find(directory: Directory, limit: int | None, **given: Any) -> Operation[list[AgentView]]:
    """Returns agents that meet all conditions.

    Raises InvalidOption, InvalidInput (invalid-name).
    """
    most, asked = check_limit(limit), make_query(**given)
    yield from update_directory(directory)
    return directory.find(asked, most)


def list_agents(directory: Directory) -> Operation[list[AgentView]]:
    """Returns all known agents as they are now, by name."""
    yield from update_directory(directory, afresh=True)
    return sorted(directory.find(make_query(state="all")), key=lambda view: view.name)


def register(
    directory: Directory,
    name: str,
    *,
    ttl: float = TTL_S,
    load: float | None = None,
    expected_version: int | None = None,
    **given: Any,
) -> Operation[AgentView]:
    """Registers an agent outside of workers.

    Raises InvalidInput (invalid-agent), Conflict, Refused.
    """
    profile = make_profile(name, ttl=ttl, **given)
    _check_load("load", load)
    _check_version(expected_version)
    with own_changes.AGENTS.changing():
        done: UpdateResult = yield registry.register_agent(
            name, profile, load=load, expected_version=expected_version
        )
    if done.status != "ok":
        raise _refusal(name, done, expected_version)
    return (yield from get(directory, name))


def heartbeat(name: str, load: float | None) -> Operation[float]:
    """Keeps an agent online. Returns for how many seconds. Raises AgentNotFound, Refused."""
    check_agent_name(name)
    _check_load("load", load)
    with own_changes.AGENTS.changing():
        kept_ms: int = yield registry.heartbeat_agent(name, load=load)
    if kept_ms == 0:
        raise AgentNotFound(f"There is no agent {name!r}: register it first.", name=name)
    if kept_ms < 0:
        raise Refused(f"Agent {name!r} is hosted by workers, which send its heartbeats.", name=name)
    return kept_ms / 1000


def update(
    store: FleetStore | None,
    directory: Directory,
    name: str,
    /,
    *,
    expected_version: int | None,
    by: str,
    **given: Any,
) -> Operation[AgentView]:
    """Overrides parts of an agent's own profile.

    Raises AgentNotFound, InvalidInput (invalid-agent), Conflict.
    """
    check_agent_name(name)
    check_name("operator", by)
    _check_version(expected_version)
    overrides_text(name, {}, given)

    def edit(settings: StoredSettings) -> Operation[StoredSettings]:
        version = (yield from get(directory, name)).version
        before = settings.overrides.get(name, NO_OVERRIDES)
        text = overrides_text(name, parse_json_object(before), given)
        if text != before and expected_version not in (None, version):
            raise _refusal(name, UpdateResult("conflict", version), expected_version)
        return settings.with_overrides(name, text, by=by)

    with own_changes.AGENTS.changing():
        is_stored = store is not None and (yield from store.change(edit))
    if is_stored:
        return (yield from get(directory, name))
    for _ in range(TRIES):
        yield from update_directory(directory)
        record = directory.entry(name)
        if record is None:
            raise agent_not_found(directory, name)
        text = overrides_text(name, parse_json_object(record.overrides), given)
        expected = record.version if expected_version is None else expected_version
        with own_changes.AGENTS.changing():
            call = registry.override_agent(name, text, version=expected, by=by)
            done = yield from write_in_lease_mode(call, lambda one: one.status == "ok")
        if done.status == "ok":
            return (yield from get(directory, name))
        if done.status == "unknown" or expected_version is not None:
            break
    raise _refusal(name, done, expected_version)


def unregister(store: FleetStore | None, name: str, *, forget: bool) -> Operation[bool]:
    """Marks an agent as offline. Returns whether that changed anything.

    Raises AgentNotFound, Refused, NotReplicated.
    """
    check_agent_name(name)

    def remove_overrides(settings: StoredSettings) -> Operation[StoredSettings]:
        yield from ()
        return settings.with_overrides(name, NO_OVERRIDES, by="operator")

    call = registry.unregister_agent(name, delete=forget)
    with own_changes.AGENTS.changing():
        try:
            if forget:
                done = yield from write_in_lease_mode(call, lambda one: one.status == "gone")
            else:
                done = yield call
        except WrongConsensusStore:
            if store is None:
                raise
            yield from store.change(remove_overrides)
            done = yield call
            if done.status == "unknown":  # only the store knew it
                return True
    if done.status != "gone":
        raise _refusal(name, done, None)
    return done.number == 1


def set_stand_in(name: str, stand_in: str | None, *, by: str) -> Operation[None]:
    """Lets one agent act for another until that is online; None ends it.

    Raises AgentNotFound, Refused.
    """
    check_agent_name(name)
    check_name("operator", by)
    if stand_in is not None and check_agent_name(stand_in) == name:
        raise Refused(f"Agent {name!r} cannot stand in for itself.", name=name)
    with own_changes.AGENTS.changing():
        verdict: str = yield registry.set_stand_in(name, stand_in or "", set_by=by)
    if verdict in ("unknown", "nobody"):
        missing = name if verdict == "unknown" else stand_in
        raise AgentNotFound(f"There is no agent {missing!r}.", name=missing)
    if verdict == "circle":
        raise Refused(
            f"Agent {stand_in!r} cannot stand in for {name!r}, which stands in for it, perhaps "
            "through others: end that replacement first.",
            name=name,
        )


def stand_ins(directory: Directory) -> Operation[dict[str, StandIn]]:
    """Returns who acts for whom."""
    yield from update_directory(directory)
    return directory.stand_ins()


def _refusal(name: str, done: UpdateResult, expected_version: int | None) -> Exception:
    match done.status:
        case "conflict":
            wanted_version = "" if expected_version is None else f", not {expected_version}"
            return Conflict(
                f"Agent {name!r} has version {done.number}{wanted_version}: look at it again.",
                name=name,
                version=done.number,
            )
        case "hosted":
            workers = "1 worker" if done.number == 1 else f"{done.number} workers"
            return Refused(f"Agent {name!r} is hosted and managed by {workers}.", name=name)
        case "full":
            return Refused(
                f"Agent {name!r} has no room: the registry holds 10,000 agents. Unregister some "
                "with forget=True.",
                name=name,
            )
    return AgentNotFound(f"There is no agent {name!r}.", name=name)


def _check_load(option: str, load: object) -> None:
    if load is not None and not is_number(load, 0, 1):
        raise InvalidOption(
            f"{option}={load!r}: give a share from 0 (idle) to 1 (full).", option=option
        )


def _check_version(expected_version: object) -> None:
    if expected_version is not None:
        whole("expected_version", expected_version, most=2**53 - 1)
