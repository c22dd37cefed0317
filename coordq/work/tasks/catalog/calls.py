"""Script calls that change the catalog. See lua/catalog/lib/versions.lua for its Redis keys."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

from coordq.engine.call import SMALL_PAGE, Call, chunks, read_into


class CatalogEntry(NamedTuple):
    """A task as a worker publishes it. An enqueue reads only the small `declaration`."""

    name: str
    declaration: str
    """JSON with `agent`, `role`, `capabilities`, `module` and `options`."""
    schemas: str
    """JSON with `description`, `signature`, `arguments_schema`, `result_schema` and `validator`."""


class VersionState(NamedTuple):
    """The catalog's current state for one agent."""

    stored_tasks: int
    """The number of tasks already stored for the caller's version."""
    stopped_versions: list[str]
    """The agent's other versions that no worker runs."""


def register_worker(version: str, agent: str, worker: str) -> Call[VersionState]:
    """Records that a worker runs a version of an agent."""
    return Call("catalog/register_worker", 0, (version, agent, worker), read_into(VersionState))


def register_names(
    worker: str, digest: str, manifest: str, *, last_sequence: int
) -> Call[tuple[int, list[bytes]]]:
    """Registers a worker's manifest, which is JSON that lists its agents, tasks and schedules.

    Registration succeeds only if the caller has checked all other live manifests for name
    conflicts. The reply is (sequence number, digests), where the digests identify the manifests
    that were registered after `last_sequence`. If there are any, nothing was registered: check
    those manifests, and call again with the new sequence number.
    """
    return Call(
        "catalog/register_names", 0, (worker, digest, manifest, last_sequence), tuple, raw=True
    )


def add_tasks(version: str, entries: Iterable[CatalogEntry]) -> Iterator[Call[int]]:
    """Stores the task definitions of one version of an agent in the catalog."""
    for page in chunks(entries, SMALL_PAGE, lambda entry: len(entry.schemas)):
        yield Call("catalog/add_tasks", 0, (version, *chain.from_iterable(page)), int)


def remove_tasks(version: str, names: Iterable[str]) -> Iterator[Call[bool]]:
    """Removes task definitions of one agent version from the catalog.

    Each call replies False if a worker still runs that version.
    """
    for page in chunks(names, SMALL_PAGE):
        yield Call("catalog/remove_tasks", 0, (version, *page), bool)
