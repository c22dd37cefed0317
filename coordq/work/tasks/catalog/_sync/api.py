# Generated from ../api.py by scripts/generate: do not edit.
"""`client.catalog`: the tasks that workers have declared."""

from __future__ import annotations

import builtins
from collections.abc import Collection, Mapping
from typing import Any, Final

from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine._sync.scan import scan_pairs
from coordq.engine.durability import skip_replica_wait
from coordq.engine.sync_engine import Engine
from coordq.errors import InvalidArguments, Refused
from coordq.work.tasks.catalog import calls
from coordq.work.tasks.catalog._sync.cache import CatalogCache
from coordq.work.tasks.catalog.declared_options import Declaration, choose, get_declarations
from coordq.work.tasks.catalog.model import (
    TaskDefinition,
    make_definition,
    read_schemas,
    unknown_task,
)
from coordq.work.tasks.catalog.validation import ArgumentValidator
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.values.payload import dump_args
from coordq.work.values.secret_arguments import names_in_headers

SCHEMAS_CACHED: Final = 2048


class CatalogAPI(APIBase):
    """The descriptions, schemas and options of the tasks that workers have declared.

    A task stays in the catalog when its workers stop. Lookups by name are cached for up to two
    seconds.

    The options of a decorator apply to every call by name, including spawns, flows, schedules,
    plans, MCP, A2A and the HTTP API. A task function always uses its own decorator. If several
    agents have a task with the same name, the `assignee`, `role`, `capabilities` or `queue` of the
    call selects among them.

    Everybody who may use a task sees its docstring and the defaults of its parameters, except those
    of secret arguments and URLs with a password. Agents that run outside a worker do not claim
    tasks that are in the catalog, unless you name them in `coordq task claim` or
    `coordq mcp --allow-claim`.

    **Unknown names.** The servers reject a name that no agent has declared. The command line only
    warns, and `client.tasks.enqueue` logs a warning if the name looks like a misspelling.
    `coordq doctor` finds the tasks that no worker knows.

    When a worker declares such a task, it gets its queue, limits, budget and other options before
    it starts. Waiting tasks keep their order, and move even if the new queue is full. A declared
    `expires` or `total_timeout` counts from that moment.

    For a declared `unique` or `delay`, the task counts as enqueued when a worker first picks it up.
    If another task holds its key then, it is cancelled with the reason `duplicate`. If
    `on_duplicate` lets the last call win, the earlier task is cancelled.

    A unique key cannot be applied afterwards in a namespace with several shards, in a flow, or if
    the call and the decorator each supply a part of it, such as the key and its tenant. Such a task
    becomes a dead letter with the reason `declared-too-late`. Enqueue it again, or requeue it to
    run it as it is. `client.limits` says what happens to an ordered key.

    **Deploys.** The options of the most recently started version apply, for as long as one of its
    workers is running. Tasks that were already enqueued keep their options. A task that you delete
    from a module disappears shortly after the last old worker has stopped. If you delete a whole
    module or agent, remove its tasks with `coordq catalog delete NAME`.

    For a group without workers, `coordq fleet up` and `coordq fleet restart` publish the tasks. If
    Redis loses its data, restart such a group. Running workers publish their tasks again within a
    minute.

    Restart all groups that load the same module together. Otherwise, a worker that still runs the
    old code removes the new tasks and schedules of a group without workers. A call by name then
    waits in the default queue, and `coordq why` says that no worker knows the task.
    """

    def __init__(self, engine: Engine) -> None:
        super().__init__(engine)
        self._root = keys.root(engine.namespace, 0)
        self._cache = CatalogCache(engine)
        # These caches are keyed by name and version. Versions are immutable, so entries never go
        # stale.
        self._schemas: dict[tuple[str, str], dict[str, Any]] = {}
        self._validators: dict[tuple[str, str], ArgumentValidator] = {}

    def names(self) -> builtins.list[str]:
        """Returns the names of all tasks, sorted."""
        with skip_replica_wait():
            return sorted(scan_pairs(self._engine, 0, "HSCAN", keys.catalog(self._root)))

    def list(self, *, agent: str | None = None) -> builtins.list[TaskDefinition]:
        """Returns the current task definitions sorted by name, optionally for one agent only."""
        names = self.names()
        replies = self._engine.run_many([get_declarations(name) for name in names])
        definitions = []
        for name, declarations in zip(names, replies, strict=True):
            if of_agent := _of_agent(declarations, agent):
                definitions.append(self._definition(name, of_agent[0]))
        return definitions

    def get(self, name: str, *, agent: str | None = None) -> TaskDefinition:
        """Returns the current definition of a task.

        Args:
            name: The task's name.
            agent: Selects the agent, if several agents declare a task with this name.

        Raises:
            NotFound: No worker has declared the task (`unknown-task`).
        """
        definition = self.find(name, agent=agent)
        if definition is None:
            raise unknown_task(name, self.names())
        return definition

    def find(
        self, name: str, options: Mapping[str, Any] | None = None, *, agent: str | None = None
    ) -> TaskDefinition | None:
        """Returns the definition that an enqueue with these options would use, or None."""
        declarations = _of_agent(self._cache.declarations(name), agent)
        if not declarations:
            return None
        return self._definition(name, choose(declarations, options or {}))

    def check_arguments(
        self,
        name: str,
        args: Mapping[str, Any] | None,
        *,
        deferred: Collection[str] = (),
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Validates arguments against a task's type hints. Unknown tasks accept any arguments.

        Validators that are Python functions run only in the worker.

        The command line and the servers make this check before they store a task, but
        `client.tasks.enqueue` does not.

        Args:
            name: The task's name.
            args: The arguments, as `client.tasks.enqueue` takes them.
            deferred: Parameters that get their values later, as the inputs in a flow do. "*"
                stands for all missing parameters.
            headers: The task's headers. They can mark an argument as either a number or a string,
                such as `zip=10115` from the command line.

        Raises:
            InvalidArguments: Neither the current version of the task nor any other version that a
                worker runs accepts the arguments.
        """
        text = dump_args(name, args, VALUE_MAX)
        if self._find_error(name, text, deferred, headers) is None:
            return
        # Validate once more against a fresh copy of the catalog. A worker may have just declared a
        # new version of the task that accepts these arguments.
        self._cache.forget(name)
        if error := self._find_error(name, text, deferred, headers):
            raise error

    def _find_error(
        self, name: str, args: bytes, deferred: Collection[str], headers: Mapping[str, str] | None
    ) -> InvalidArguments | None:
        first_error = None
        agents_seen = set()
        for declaration in self._cache.declarations(name):
            is_superseded = declaration.agent in agents_seen and not declaration.is_live
            agents_seen.add(declaration.agent)
            if is_superseded:
                continue
            validator = self._validator(name, declaration)
            error = validator.find_error(args, deferred, headers)
            if error is None:
                return None
            first_error = first_error or error
        return first_error

    def delete(self, name: str) -> None:
        """Removes a task definition from the catalog. Enqueued tasks are not affected.

        Raises:
            NotFound: No worker has declared the task (`unknown-task`).
            Refused: A running worker declares it (`task-in-use`).
        """
        self._cache.forget(name)
        self.get(name)
        declarations = self._cache.declarations(name)
        self._cache.forget(name)
        # Removal fails for a version that a worker still runs. Those versions come first in
        # `declarations`, so `Refused` is raised before anything has been removed.
        for declaration in declarations:
            (call,) = calls.remove_tasks(declaration.version, [name])
            if not self._engine.run(call):
                raise Refused(
                    f"A worker of agent {declaration.agent!r} still runs task {name!r}. Remove "
                    "the task from its code, or stop it first.",
                    code="task-in-use",
                    name=name,
                )
        for shard in range(self._engine.shards):
            root = keys.root(self._engine.namespace, shard)
            self._engine.execute(shard, "DEL", keys.declaration(root, name))

    def _definition(self, name: str, declaration: Declaration) -> TaskDefinition:
        schemas = self._read_schemas(name, declaration.version)
        return make_definition(name, declaration, schemas)

    def _validator(self, name: str, declaration: Declaration) -> ArgumentValidator:
        version = declaration.version
        validator = self._validators.get((name, version))
        if validator is None:
            schemas = self._read_schemas(name, version)
            secret_names = names_in_headers(declaration.options.get("headers"))
            validator = ArgumentValidator(name, schemas["validator"], secret_names)
            if (name, version) in self._schemas:
                self._validators[name, version] = validator
        return validator

    def _read_schemas(self, name: str, version: str) -> dict[str, Any]:
        if cached := self._schemas.get((name, version)):
            return cached
        key = keys.catalog_schemas(self._root, version)
        with skip_replica_wait():
            text = self._engine.execute(0, "HGET", key, name)
        schemas = read_schemas(text)
        if len(self._schemas) >= SCHEMAS_CACHED:
            self._schemas.clear()
            self._validators.clear()
        # Do not cache a missing schema. Its version has just been removed from the catalog, but a
        # worker may publish that version again.
        if text is not None:
            self._schemas[name, version] = schemas
        return schemas


def _of_agent(declarations: list[Declaration], agent: str | None) -> list[Declaration]:
    return [declaration for declaration in declarations if agent in (None, declaration.agent)]
