"""Checks the arguments of queries to the registry of agents."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from coordq.base.names import check_name
from coordq.base.number_validation import is_number, whole
from coordq.base.wording import join_names
from coordq.errors import AgentNotFound, InvalidOption
from coordq.fleet.agents.directory import ALL_STATES, ONLINE, STATES, AgentQuery, Directory

LIMIT_MAX: Final = 10_000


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
    check_load("max_load", max_load)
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


def check_load(option: str, load: object) -> None:
    """Raises InvalidOption unless a load is None, or a share from 0 to 1."""
    if load is not None and not is_number(load, 0, 1):
        raise InvalidOption(
            f"{option}={load!r}: give a share from 0 (idle) to 1 (full).", option=option
        )
