"""Claims the next matching task for an outside agent, and lists the active outside agents.

Redis chooses the task with the same script that workers use, so two outside agents (*claimants*)
never get the same task. A fleet may have no worker or supervisor, so claimants also do the
maintenance: they reclaim expired leases, promote due tasks and run the built-in nodes of flows.

A *route* is a task name plus any requirements on who may run the task; see `calls.py`. Each route
in a queue has a *marker*, a sorted set that gets a member when a task becomes ready. A waiting
claimant blocks on these markers with BZPOPMIN.
"""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import logging
import math
import random
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from itertools import islice
from typing import Any, Final
from uuid import uuid4

from coordq.base import clock
from coordq.base.clock import monotonic
from coordq.base.handler_state import waiting
from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.base.names import NAME
from coordq.base.untrusted_data import READ_ERRORS, read_each
from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import Call, blocking
from coordq.engine.durability import skip_replica_wait
from coordq.errors import (
    BlobStoreUnavailable,
    Conflict,
    CoordqError,
    InvalidInput,
    InvalidOption,
    QueueFull,
    RedisFull,
    RedisUnreachable,
    StaleClaim,
    TooFewAnswers,
    UnrecognizedData,
    is_error,
)
from coordq.work.claims.calls import (
    FLOW_NODES,
    ROUTES_PAGE,
    Claimant,
    ClaimStatus,
    ReadyRoutes,
    list_external_claims,
    list_ready_routes,
    read_claimant,
    renew_claim,
    routes_of,
)
from coordq.work.claims.model import LEASE_MAX_MS, HeldClaim, claim_lost, dump_result
from coordq.work.flows.declared_options import prepare_nodes
from coordq.work.flows.large_results import store_result
from coordq.work.tasks.blobs import api as blobs
from coordq.work.tasks.calls.claim import (
    LEASE_MS,
    Claim,
    ClaimRequest,
    ClaimResult,
    can_serve,
    claim,
    join_routes,
    read_route,
)
from coordq.work.tasks.calls.finish import TaskOutcome, finish, with_filled_limits
from coordq.work.tasks.calls.heartbeat import reclaim_expired
from coordq.work.tasks.calls.maintenance import promote_due
from coordq.work.tasks.catalog.cache import AsyncCatalogCache
from coordq.work.tasks.model import unrecognized_record
from coordq.work.tasks.options.builtin_names import DJANGO_TASK, RQ_JOB, SYNTHESIZE
from coordq.work.tasks.resolve_inputs import resolve
from coordq.work.tasks.shards.api import flush_outboxes
from coordq.work.tasks.shards.calls import claim_permitted, grant_permits
from coordq.work.tasks.stored_error import error_body

POLL_S: Final = 0.25
"""How long a waiting outside agent blocks on Redis before it checks all shards for tasks again."""
ROUTES_MAX: Final = 16
"""The maximum number of routes per queue in one claim request. See `calls.py` for routes.

Each route costs the claim script a lookup, and may wake other waiting agents.
"""
IDLE_MS: Final = 5000
"""How long an outside agent counts as idle after asking for a task.

During this time, agents with a worse track record wait briefly before claiming a new task, so that
the idle agent can claim it first.
"""
ACTIVE_MS: Final = 60_000
"""How long a claimant counts as active after asking for a task."""
FULL_DELAY_MS: Final = 1000
"""How long a task is postponed if Redis or a queue is full, or the blob store is unavailable."""
DUE_PAGES_MAX: Final = 20
"""The maximum number of Redis calls that make due tasks ready before each claim attempt."""
MARKERS_MAX: Final = 500
ROUNDS_MAX: Final = 4000
"""The maximum number of claim attempts on one shard before moving on to the next shard."""
_FINAL_ERRORS: Final = (*READ_ERRORS, TooFewAnswers, Conflict, StaleClaim)
"""Errors that fail the task being prepared, because a retry would not fix them."""
_log = logging.getLogger("coordq.client")
# Matches a claim token, `<task id>.<fence>[.<lease_ms>]`, such as "<task id>.3.60000". The fence is
# the fencing token.
# The internal claim key, `<task id>|<fence>`, is accepted too.
_TOKEN: Final = re.compile(r"([0-9a-v]{22})[.|]([1-9][0-9]{0,18})(?:\.([1-9][0-9]{2,7}))?")


async def claim_next(
    engine: AsyncEngine, claimant: Claimant, wait_s: float | None
) -> HeldClaim | None:
    """Claims a task, or returns None after `wait_s` seconds. `wait_s=None` waits forever."""
    deadline = monotonic() + (math.inf if wait_s is None else wait_s)
    first = random.randrange(engine.shards)
    while True:
        for shard in (*range(first, engine.shards), *range(first)):
            granted = await _claim_on_shard(engine, shard, claimant)
            if granted is not None:
                return HeldClaim(granted, claimant.name, claimant.lease_ms)
        left_s = deadline - monotonic()
        if left_s <= 0:
            return None
        # Wait for a new task on the next shard, round-robin, and afterwards check that shard first.
        # Redis wakes only one waiting client per task. If this client were woken but then claimed
        # from another shard, no client would come for the new task.
        first = (first + 1) % engine.shards
        await _wait_for_marker(engine, first, claimant, min(left_s, POLL_S))


async def _wait_for_marker(
    engine: AsyncEngine, shard: int, claimant: Claimant, block_s: float
) -> None:
    """Blocks until Redis announces a new ready task on this shard, or `block_s` has passed."""
    root = keys.root(engine.namespace, shard)
    known = await engine.execute(shard, "ZRANDMEMBER", keys.routes(root), MARKERS_MAX)
    candidates = (*claimant.names, *FLOW_NODES, *map(read_route, known))
    routes = await _served(engine, claimant, candidates, MARKERS_MAX)
    markers = (keys.marker(root, queue, route) for route in routes for queue in claimant.queues)
    words = ("BZPOPMIN", *islice(markers, MARKERS_MAX), blocking(block_s))
    with waiting():
        await engine.execute(shard, *words, timeout_s=block_s)


async def _claim_on_shard(engine: AsyncEngine, shard: int, claimant: Claimant) -> Claim | None:
    """Claims a task on one shard and loads its arguments. Returns None if no task matches."""
    already_tried: set[tuple[str, str]] = set()
    for _ in range(ROUNDS_MAX):
        ready = set(await servable(engine, shard, claimant))
        # Stop if the previous iteration has already tried all these routes without success.
        if ready <= already_tried:
            break
        result = await _grant(engine, shard, claimant, {route for _, route in ready})
        if result.claims:
            prepared = await _prepare(engine, result.claims[0])
            if prepared:
                return prepared
        made_progress = result.claims or result.more
        already_tried = set() if made_progress else ready
    return None


async def servable(engine: AsyncEngine, shard: int, claimant: Claimant) -> list[tuple[str, str]]:
    """Returns (queue, route) pairs for the most urgent ready tasks that match the claimant."""
    ready = await engine.run(list_ready_routes(shard, claimant))
    if ready.has_preference:
        await _report_idle(engine, shard, claimant)
    if ready.has_expired_leases or ready.has_due or ready.has_outbox:
        await _maintain_shard(engine, shard, ready)
        ready = await engine.run(list_ready_routes(shard, claimant))
    queues_and_routes: list[tuple[str, str]] = []
    for queue, first_page in ready.routes.items():
        index = keys.ready_index(keys.root(engine.namespace, shard), queue)
        start = len(first_page)
        # The first read divided ROUTES_PAGE equally among the queues. A queue that filled its share
        # may have more entries.
        has_more = len(first_page) == ROUTES_PAGE // len(ready.routes)
        routes = await _served(engine, claimant, first_page, ROUTES_MAX)
        while has_more and not routes:
            span = (start, start + ROUTES_PAGE - 1)
            lists = await engine.execute_text(shard, "ZRANGE", index, *span)
            start += len(lists)
            has_more = len(lists) == ROUTES_PAGE
            routes = await _served(engine, claimant, routes_of(lists), ROUTES_MAX)
        queues_and_routes += [(queue, route) for route in routes]
    return queues_and_routes


async def _served(
    engine: AsyncEngine, claimant: Claimant, routes: Iterable[str], limit: int
) -> list[str]:
    """Returns up to `limit` routes that match the claimant and are not reserved for workers."""
    served = []
    for route in filter(claimant.serves, routes):
        if not await is_left_to_workers(engine, claimant, route):
            served.append(route)
        if len(served) == limit:
            break
    return served


async def is_left_to_workers(engine: AsyncEngine, claimant: Claimant, route: str) -> bool:
    """Returns whether a route is reserved for workers.

    A route is reserved if a worker has a handler for it, unless the claimant's `allow_declared`
    includes the task name.
    """
    name = route.partition("@")[0]
    is_allowed = any(fnmatchcase(name, pattern) for pattern in claimant.allow_declared)
    if is_allowed or name in FLOW_NODES or not NAME.match(name):
        return False
    is_django_task = can_serve(route, [DJANGO_TASK], DJANGO_TASK, (), agent=claimant.name)
    # Reserve RQ jobs and Django tasks for workers too. The catalog lookup below would miss them,
    # because workers run them without listing them in the catalog.
    if name == RQ_JOB or is_django_task:
        return True
    return any(
        can_serve(route, [name], handler.role, handler.capabilities, agent=handler.agent)
        for handler in await AsyncCatalogCache(engine).declarations(name)
    )


async def _maintain_shard(engine: AsyncEngine, shard: int, ready: ReadyRoutes) -> None:
    """Does a shard's routine maintenance, because the fleet may have no worker to do it.

    It reclaims expired leases, makes due tasks ready and delivers pending updates to other shards.
    """
    if ready.has_expired_leases:
        await reclaim_unless_recovering(engine, shard)
    if ready.has_due:
        for _ in range(DUE_PAGES_MAX):
            promoted = await engine.run(promote_due(shard))
            if promoted.due_in_ms != 0:
                break  # nothing more is due now
    if engine.shards > 1:
        with suppress(RedisUnreachable):
            await flush_outboxes(engine, shard)


async def reclaim_unless_recovering(engine: AsyncEngine, shard: int) -> None:
    """Reclaims expired leases, unless this client has just had an outage.

    Redis itself notices an outage only if somebody was calling it regularly.
    """
    if not engine.last_outage.is_recent:
        await engine.run(reclaim_expired(shard))


async def _report_idle(engine: AsyncEngine, shard: int, claimant: Claimant) -> None:
    """Records in Redis that this outside agent is idle, and which tasks it accepts.

    Agents with a worse track record then wait briefly before claiming those tasks, so that this
    agent can claim them first. See lua/agents/lib/claim_preference.lua.
    """
    root = keys.root(engine.namespace, shard)
    known = await engine.execute(shard, "ZRANDMEMBER", keys.routes(root), MARKERS_MAX)
    names = ("*",) if claimant.takes_any else claimant.names
    routes = (*names, *filter(claimant.serves, map(read_route, known)))
    text = f" {' '.join(claimant.queues)} \n{join_routes(routes)}"
    with suppress(RedisFull):
        key = agent_keys.claim_idle(root, claimant.name)
        await engine.execute(shard, "SET", key, text, "PX", IDLE_MS)


async def _grant(
    engine: AsyncEngine, shard: int, claimant: Claimant, routes: Collection[str]
) -> ClaimResult:
    """Asks Redis to claim one task that has one of these routes.

    If the task has a limit that spans several shards, this also fetches the task's permit.
    """
    # Generate a nonce for this request. It is also appended to the agent's name, to tell apart
    # threads and processes that claim under the same name.
    nonce = uuid4().hex
    queues = " ".join(claimant.queues)
    served = join_routes(routes)
    request = ClaimRequest(f"{claimant.name}:{nonce}", nonce, 1, queues, served, claimant.lease_ms)
    result = await engine.run(claim(shard, request))
    if result.permit_requests:
        decisions = await engine.run(grant_permits(result.permit_requests))
        permitted = await engine.run(claim_permitted(shard, request, decisions))
        if permitted.claims:
            return permitted
    return result


async def _prepare(engine: AsyncEngine, granted: Claim) -> Claim | None:
    """Loads a claimed task's arguments, and returns the claim to hand to the outside agent.

    Returns None if the agent has nothing to do. That is the case for a built-in flow node, which is
    run here, and for a task that had to be requeued, postponed or failed.
    """
    ended = partial(TaskOutcome, id=granted.id, fence=granted.fence)
    try:
        ready = await with_inputs(engine, granted)
        # A limit's key, such as "api:{customer}", may use an argument that is another task's
        # result. That result has only now been loaded. Fill in the key and requeue the task, so
        # that its next claim respects the limit.
        if ready.spec.limit_templates:
            outcome = with_filled_limits(ready)
        elif ready.name in FLOW_NODES:
            body = dump_result(ready, await _run_flow_node(engine, ready))
            outcome = await store_result(engine, ready, ended("succeeded", body=body))
        else:
            return ready
    except (RedisFull, QueueFull, BlobStoreUnavailable) as error:
        _log.warning("task %s (%s) is postponed: %s", granted.id, granted.name, error)
        reason = f"it could not be prepared for an agent: {error}"
        outcome = ended("snooze", body=reason.encode(errors="replace"), delay_ms=FULL_DELAY_MS)
    except (*_FINAL_ERRORS, CoordqError) as error:
        if not is_error(error, *_FINAL_ERRORS, "flow-ended", "blob-lost"):
            raise
        reason = error.code if isinstance(error, CoordqError) else UnrecognizedData.code
        outcome = ended("failed", body=error_body(error, reason))
    await engine.run(finish(shard_of(granted.id), [outcome]))
    return None


async def _run_flow_node(engine: AsyncEngine, node: Claim) -> Any:
    from coordq.work.flows.calls import add_tasks
    from coordq.work.flows.dynamic_map import expand
    from coordq.work.flows.synthesis_node import run_synthesis

    if node.name == SYNTHESIZE:
        return run_synthesis(read_json(node.args))
    expansion = expand(node.id, read_json(node.args), node.spec.tenant)
    nodes = await prepare_nodes(engine, expansion.nodes)
    for call in add_tasks(node.spec.flow, nodes, expansion.edges, added_by=node.key):
        await engine.run(call)
    return expansion.result


async def run_renewal(engine: AsyncEngine, call: Call[ClaimStatus | None]) -> ClaimStatus | None:
    """Runs a `renew_claim` call, and waits for the Redis replicas only if the claim has ended.

    A plain heartbeat need not be replicated. But a retried `finish` also uses this call, to learn
    that its result is already stored. It must not report success until the replicas have the
    result.
    """
    with skip_replica_wait():
        status = await engine.run(call)
    has_ended = status is not None and status.standing == "ended"
    if has_ended and engine.durability.applies_to(call.script, call.shard):
        return await engine.run(call)
    return status


async def from_token(engine: AsyncEngine, token: object, me: str) -> HeldClaim:
    """Looks up a claim by its token, and renews the lease.

    Raises InvalidOption, Refused or StaleClaim.
    """
    match = _TOKEN.fullmatch(token) if isinstance(token, str) else None
    if match is None:
        raise InvalidOption(
            f"{token!r:.80} is not the token of a claim: use the `token` that the claim returned.",
            option="token",
        )
    task_id, fence, lease_text = match.groups()
    lease_ms = min(int(lease_text or LEASE_MS), LEASE_MAX_MS)
    status: ClaimStatus | None = None
    if shard_of(task_id) < engine.shards:
        key = f"{task_id}|{fence}"
        status = await run_renewal(engine, renew_claim(key, lease_ms, with_args=True, me=me))
    if status is None:
        raise claim_lost(task_id)
    claim = await with_inputs(engine, status.claim)
    return HeldClaim(claim, status.claimant, lease_ms)


async def with_inputs(engine: AsyncEngine, claim: Claim) -> Claim:
    """Loads large arguments, and fills in the results of other tasks.

    Raises:
        InvalidArguments: If a result cannot be filled in.
        UnrecognizedData: If the record cannot be read.
        CoordqError: The errors of `blobs.load`.
    """
    if claim.unreadable or not claim.args.startswith(b"{"):
        raise unrecognized_record(claim.id)
    try:
        args = await blobs.load(engine, claim.args, patient=False)
        return replace(claim, args=await blobs.run_resolver(engine, resolve(args), patient=False))
    except InvalidInput:
        raise
    except READ_ERRORS as error:
        raise unrecognized_record(claim.id) from error


async def external_holders(engine: AsyncEngine) -> list[str]:
    """Returns the agent name for each claim held by an outside agent."""
    by_shard = await engine.run_on_shards(list_external_claims)
    return [name for holders in by_shard for name in holders.values()]


def _read_claimants(texts: list[bytes]) -> list[Claimant]:
    return read_each("claimant", read_claimant, [(text,) for text in texts])


async def active_claimants(engine: AsyncEngine) -> set[Claimant]:
    """Returns the agents that have asked for a task in the last minute, or still hold one."""
    since_ms = clock.redis_now_ms() - ACTIVE_MS
    recent: set[Claimant] = set()
    earlier: set[Claimant] = set()
    for shard in range(engine.shards):
        key = agent_keys.external_claimants(keys.root(engine.namespace, shard))
        recent_texts = await engine.execute(shard, "ZRANGEBYSCORE", key, since_ms, "+inf")
        recent.update(_read_claimants(recent_texts))
        earlier_texts = await engine.execute(shard, "ZRANGEBYSCORE", key, "-inf", since_ms)
        earlier.update(_read_claimants(earlier_texts))
    if earlier <= recent:
        # Every known outside agent has asked for a task recently, so all of them are active. Skip
        # looking up which agents hold a task.
        return recent
    holders = set(await external_holders(engine))
    return recent | {claimant for claimant in earlier if claimant.name in holders}
