"""Applies declared options to tasks that were enqueued before any worker had declared them.

A *declaration* contains the options in a handler's `@agent.task(...)`. Before a child process
claims from a shard, it stores its declarations there. If a declaration is new, the child also
applies it to the shard's existing tasks, which is called a *sweep*. From then on, the Lua scripts
apply the options to new tasks; see `lua/catalog/declare.lua`.

If Redis loses the declarations, a child may claim a task that lacks its options. The child then
stores the declarations again and requeues the task, which does not use up an attempt.

The scripts do not apply a declared unique key, which must be computed from the arguments, or a
declared delay. Instead, a child claims such a task once and requeues it with its key and delay; see
`lua/catalog/lib/take_declared_key.lua`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.engine import keys
from coordq.engine.call import SMALL_PAGE, chunks
from coordq.engine.codes import OPTION
from coordq.engine.durability import skip_replica_wait
from coordq.errors import CoordqError, Refused
from coordq.work.handlers.catalog_entry import published_options
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.catalog.declared_options import TOO_LATE
from coordq.work.tasks.catalog.late_declarations import (
    ShardDeclaration,
    declare,
    make_declaration,
    sweep,
)
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import DEFAULTS, TaskTemplate, make_template
from coordq.work.tasks.options.table import ON_DUPLICATE
from coordq.work.worker.child.running import outcomes

if TYPE_CHECKING:
    from coordq.engine.async_engine import AsyncEngine
    from coordq.work.handlers.agent import Agent
    from coordq.work.tasks.calls.claim import Claim
    from coordq.work.tasks.options.spec import TaskSpec

CHECK_S: Final = 60.0
"""How often a child checks that a shard still has its declarations."""
WAITING_PAGES_MAX: Final = 100
"""The maximum number of pages of not-yet-ready tasks to update before claiming starts.

At startup, a child applies new `@agent.task` options to existing tasks, page by page. Pages beyond
this limit are updated while the child is already claiming.
"""
RETRY_S: Final = 5.0
RELEASED_MAX: Final = 1000
"""How many released task IDs a child remembers, to detect a task that keeps coming back."""

_log: Final = logging.getLogger("coordq.worker")


def declarations_of(agents: Iterable[Agent]) -> list[ShardDeclaration]:
    """Returns a declaration of the task options for each handler of these agents."""
    return [
        make_declaration(
            name,
            published_options(handler),
            agent=agent.name,
            role=agent.role or "",
            capabilities=agent.capabilities,
        )
        for agent in agents
        for name, handler in agent.handlers.items()
    ]


class LateOptions:
    """Stores a child's declared task options on every shard, and restores them if they are lost."""

    def __init__(self, engine: AsyncEngine, declarations: list[ShardDeclaration]) -> None:
        self._engine = engine
        self._declarations = declarations
        self.names = frozenset(one.name for one in self._declarations if one.has_options)
        """The names of the tasks that declare any option."""
        self.applied = [asyncio.Event() for _ in range(engine.shards)]
        """One event per shard, which is set once the child may claim from that shard."""
        self._released: deque[str] = deque(maxlen=RELEASED_MAX)

    async def maintain(self, shard: int) -> None:
        """Keeps the options declared in `@agent.task(...)` stored on a shard.

        Calls `apply` at the start, and again whenever a periodic check (`_has_work`) finds work.
        """
        is_complete = False
        while True:
            try:
                if not is_complete or await self._has_work(shard):
                    await self.apply(shard)
                is_complete = True
            except CoordqError as error:
                if is_complete or not self.applied[shard].is_set():  # Log only once per outage.
                    _log.warning("cannot apply declared options on shard %d: %s", shard, error)
                is_complete = False
            # Let the child claim even after an error. If it claims a task that lacks its declared
            # options, it requeues the task instead of running it.
            self.applied[shard].set()
            await asyncio.sleep(CHECK_S if is_complete else RETRY_S)

    async def _has_work(self, shard: int) -> bool:
        """Returns whether `apply` must run again on a shard.

        It must if the shard has lost any options declared in `@agent.task(...)`, or if existing
        tasks have not been given those options yet.
        """
        if not self.names:
            return False
        root = keys.root(self._engine.namespace, shard)
        for page in chunks(keys.declaration(root, name) for name in self.names):
            if await self._engine.execute(shard, "EXISTS", *page) < len(page):
                return True
        return bool(await self._engine.execute(shard, "EXISTS", keys.names_to_sweep(root)))

    async def apply(self, shard: int) -> None:
        """Stores the declarations on a shard, and applies any new ones to existing tasks."""
        pages = chunks(self._declarations, SMALL_PAGE, lambda one: len(one.options_json))
        with skip_replica_wait():  # `maintain` repeats any writes that a failover loses.
            needs_sweep = [await self._engine.run(declare(shard, page)) for page in pages]
            if any(needs_sweep):
                await self._sweep(shard)

    async def _sweep(self, shard: int) -> None:
        waiting_pages = 0
        while (left := await self._engine.run(sweep(shard))) != "done":
            if left == "waiting":
                waiting_pages += 1
            if waiting_pages == WAITING_PAGES_MAX:
                self.applied[shard].set()

    def are_missing(self, claim: Claim) -> bool:
        """Returns whether the options from a task's decorator still have to be applied.

        A task lacks these options if it was enqueued before any worker declared it. Returns False
        if the task already has a journal or is being stopped.
        """
        if claim.name not in self.names or claim.spec.given_options is None:
            return False
        return not claim.has_journal and not claim.stop_reason

    async def requeue(self, claim: Claim) -> TaskOutcome:
        """Returns an outcome that requeues a task which lacks its declared options.

        First stores the declared options on the task's shard again, so that Redis can apply them.
        """
        reason = "it did not have its declared options yet"
        shard = shard_of(claim.id)
        try:
            await self.apply(shard)
        except CoordqError as error:
            return outcomes.snoozed(claim, RETRY_S, because=f"{reason}: {error}")
        # Postpone the task if this child has already released it once. A released task returns to
        # the front of its queue, so releasing it repeatedly would block the other tasks.
        if claim.id in self._released:
            key = keys.declaration(keys.root(self._engine.namespace, shard), claim.name)
            reason = (
                f"its declared options cannot be applied; if this persists, delete the key {key}"
            )
            return outcomes.snoozed(claim, RETRY_S, because=reason)
        self._released.append(claim.id)
        return outcomes.released(claim, because=reason)

    def with_key_and_delay(self, claim: Claim, declared: Mapping[str, Any]) -> TaskOutcome:
        """Returns an outcome that requeues a task with its declared unique key and delay.

        Raises:
            Refused: The key can no longer be applied (`declared-too-late`).
            InvalidArguments: The key cannot be built from the task's arguments.
        """
        spec = claim.spec
        given = set(spec.partly_declared or ())
        if obstacle := _find_key_obstacle(spec, declared, self._engine.shards):
            raise Refused(
                f"Task {spec.name!r} was enqueued before a worker had declared it, and cannot get "
                f"its unique key as declared, because {obstacle}. It may be a duplicate. Enqueue "
                "it again, or retry it to run it as it is.",
                code="declared-too-late",
            )
        wanted = ("delay",) if "unique" in given else TOO_LATE
        options = {option: declared[option] for option in wanted if option in declared}
        options |= {"tenant": spec.tenant or None, "headers": spec.headers}
        filled = fill_keys(spec.name, read_json(claim.args), options)
        template = make_template(spec.name, DEFAULTS.merge(**{**filled, "headers": None}))
        delay_ms = 0 if given & {"delay", "at"} else int(template.delay)
        words = _unique_key_options(spec, template, delay_ms) if template.spec.unique else ""
        return TaskOutcome("set-unique", claim.id, claim.fence, words.encode(), delay_ms)


def _find_key_obstacle(spec: TaskSpec, declared: Mapping[str, Any], shards: int) -> str:
    """Returns why an enqueued task cannot be given its declared unique key, or "" if it can."""
    given = spec.partly_declared or ()
    missed = {option: value for option, value in declared.items() if option not in given}
    if spec.unique:
        # The caller gave the task a unique key, so it was checked for duplicates at enqueue time.
        # Reject the task only if its decorator has an option, unknown at that time, that would have
        # changed the check.
        replaces = ON_DUPLICATE.get(missed.get("on_duplicate", ""))
        differs = replaces or missed.get("unique_for") or missed.get("tenant")
        return "it was enqueued without tenant, unique_for or on_duplicate" if differs else ""
    if missed.get("unique") is None:
        return ""
    if "on_duplicate" in given:
        return "it was enqueued with on_duplicate but without unique"
    if spec.flow or spec.depends_on:
        return "a task in a flow or with parents has no such key"
    # With several shards, always reject the task. A task must live on the shard that its unique key
    # hashes to, but this task's shard was chosen before the key was known. The shard may be right
    # by chance, but accepting that would make the same code work for some keys and fail for others.
    return "the key would have chosen its shard" if shards > 1 else ""


def _unique_key_options(spec: TaskSpec, template: TaskTemplate, delay_ms: int) -> str:
    """Encodes the spec fields that the task would have if it had been enqueued with its key."""
    words = {
        OPTION.UNIQUE: template.spec.unique,
        OPTION.UNIQUE_FOR: template.spec.unique_ms,
        OPTION.UNIQUE_MODE: template.on_duplicate,
        OPTION.DELAY: delay_ms,
        # on_duplicate="keep-last" is implemented with an additional limit.
        OPTION.LIMITS: ",".join(spec.limits + template.spec.limits),
    }
    return " ".join(f"{letter}={value}" for letter, value in words.items() if value)
