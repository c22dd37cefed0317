"""Claims the next task that fits an agent outside workers.

Redis chooses the task, by the same script as for workers, so claimants never compete for one. A
fleet may have no worker or supervisor, so a claimant also does what tasks need of them: it takes
back expired claims, promotes what is due, and runs the built-in steps of flows.
"""

from __future__ import annotations

import math
import random
from collections.abc import Collection
from contextlib import suppress
from itertools import islice
from typing import Any, Final
from uuid import uuid4

from coordq.blocking_waits import waiting
from coordq.client.across_shards import flush_outboxes
from coordq.client.claims.held_claim import HeldClaim, check_lease, dump_result, with_inputs
from coordq.client.operations.operation import Operation, RedisCommand
from coordq.clock import monotonic
from coordq.engine import agent_keys, keys
from coordq.engine.call import blocking
from coordq.errors import (
    Conflict,
    CoordqError,
    InvalidInput,
    InvalidOption,
    QueueFull,
    RedisFull,
    RedisUnreachable,
    Refused,
    StaleClaim,
    TooFewAnswers,
    UnrecognizedData,
    is_error,
)
from coordq.ids import shard_of
from coordq.json_fields import read_json
from coordq.names import check_name
from coordq.stored_data import READ_ERRORS
from coordq.work.claim import (
    Claim,
    ClaimRequest,
    ClaimResult,
    claim,
    join_routes,
    read_route,
)
from coordq.work.external_claim import (
    FLOW_STEPS,
    ROUTES_PAGE,
    Claimant,
    ReadyRoutes,
    list_ready_routes,
    routes_of,
)
from coordq.work.finish import TaskOutcome, finish
from coordq.work.flow.builtin_names import SYNTHESIZE
from coordq.work.heartbeat import reclaim_expired
from coordq.work.promote import promote_due
from coordq.work.shards.permits import claim_permitted, grant_permits
from coordq.work.stored_error import error_body

POLL_S: Final = 0.25
"""A claimant that waits looks so often for what no marker announces."""
NAMES_MAX: Final = 100
"""Of queues, task names and capabilities."""
ROUTES_MAX: Final = 16
"""Routes per queue in one claim. Each costs the script a lookup, and may wake other claimants."""
IDLE_MS: Final = 5000
"""For so long after it has asked for a task, a claimant may be preferred to others."""
RECLAIM_MAX: Final = 100
"""As many expired leases as work/list_ready_routes looks at."""
FULL_DELAY_MS: Final = 1000
"""A built-in step that found no room is tried again after so long."""
MARKERS_MAX: Final = 500
ROUNDS_MAX: Final = 100
"""Claims on one shard that may give nothing to return, before the next shard has its turn."""
_FINAL_ERRORS: Final = (*READ_ERRORS, UnrecognizedData, TooFewAnswers, Conflict, StaleClaim)
"""Errors of one task, which no retry repairs."""


def make_claimant(
    name: str, *, role: str, capabilities: object, names: object, queues: object, lease: object
) -> Claimant:
    """Checks the arguments of a claim. Raises InvalidInput (invalid-name), InvalidOption."""
    if ":" in check_name("claimant", name):
        raise InvalidInput(
            f"claimant name {name!r} is not allowed: leave out ':'.",
            code="invalid-name",
            kind="claimant",
            name=name,
        )
    return Claimant(
        name,
        "" if role == "" else check_name("role", role),
        _names("capabilities", "capability", capabilities),
        _names("names", "task", names),
        _names("queues", "queue", queues) or ("default",),
        check_lease(lease),
    )


def _names(option: str, kind: str, given: object) -> tuple[str, ...]:
    if isinstance(given, str) or not isinstance(given, Collection) or len(given) > NAMES_MAX:
        raise InvalidOption(
            f"{option}={given!r:.60} is not a list of up to {NAMES_MAX} names.", option=option
        )
    return tuple(dict.fromkeys(check_name(kind, one) for one in given))


def claim_next(
    namespace: str, shards: int, claimant: Claimant, wait_s: float | None
) -> Operation[HeldClaim | None]:
    """Claims a task, or returns None after `wait_s` seconds without one. None: without limit."""
    deadline = monotonic() + (math.inf if wait_s is None else wait_s)
    first = random.randrange(shards)
    while True:
        for shard in (*range(first, shards), *range(first)):
            found = yield from _claim_on_shard(namespace, shards, shard, claimant)
            if found is not None:
                return HeldClaim(namespace, shards, found, claimant.name, claimant.lease_ms)
        left_s = deadline - monotonic()
        if left_s <= 0:
            return None
        first = (first + 1) % shards  # who takes a marker must look at that shard first
        yield from _wait_for_marker(namespace, first, claimant, min(left_s, POLL_S))


def _wait_for_marker(
    namespace: str, shard: int, claimant: Claimant, block_s: float
) -> Operation[None]:
    root = keys.root(namespace, shard)
    known = yield RedisCommand(shard, ("SRANDMEMBER", keys.routes(root), MARKERS_MAX))
    routes = filter(claimant.serves, (*claimant.names, *FLOW_STEPS, *map(read_route, known)))
    markers = (keys.marker(root, queue, route) for route in routes for queue in claimant.queues)
    words = ("BZPOPMIN", *islice(markers, MARKERS_MAX), blocking(block_s))
    with waiting():
        yield RedisCommand(shard, words, timeout_s=block_s)


def _claim_on_shard(
    namespace: str, shards: int, shard: int, claimant: Claimant
) -> Operation[Claim | None]:
    in_vain: set[tuple[str, str]] = set()
    for _ in range(ROUNDS_MAX):
        ready = set((yield from servable(namespace, shards, shard, claimant)))
        if ready <= in_vain:
            break
        result = yield from _grant(shard, claimant, {route for _, route in ready})
        if result.claims and (found := (yield from _prepare(namespace, result.claims[0]))):
            return found
        in_vain = set() if result.claims or result.more else ready
    return None


def servable(
    namespace: str, shards: int, shard: int, claimant: Claimant
) -> Operation[list[tuple[str, str]]]:
    """Returns queue and route of the most urgent ready tasks that fit the claimant."""
    ready: ReadyRoutes = yield list_ready_routes(shard, claimant)
    if ready.has_preference:
        yield from _report_idle(namespace, shard, claimant)
    if ready.has_expired_leases or ready.has_due or ready.has_outbox:
        if ready.has_expired_leases:
            yield reclaim_expired(shard, limit=RECLAIM_MAX)
        if ready.has_due:
            yield promote_due(shard)
        if shards > 1:
            with suppress(RedisUnreachable):
                yield from flush_outboxes(namespace, shards, shard)
        ready = yield list_ready_routes(shard, claimant)
    found: list[tuple[str, str]] = []
    for queue, page in ready.routes.items():
        index = keys.ready_index(keys.root(namespace, shard), queue)
        start, has_more = len(page), len(page) == ROUTES_PAGE // len(ready.routes)
        routes = list(islice(filter(claimant.serves, page), ROUTES_MAX))
        while has_more and not routes:
            lists = yield RedisCommand(shard, ("ZRANGE", index, start, start + ROUTES_PAGE - 1))
            start, has_more = start + len(lists), len(lists) == ROUTES_PAGE
            routes = list(islice(filter(claimant.serves, routes_of(lists)), ROUTES_MAX))
        found += [(queue, route) for route in routes]
    return found


def _report_idle(namespace: str, shard: int, claimant: Claimant) -> Operation[None]:
    """Says which tasks worse agents should leave to this one; see lua/lib/claim_preference.lua."""
    root = keys.root(namespace, shard)
    known = yield RedisCommand(shard, ("SRANDMEMBER", keys.routes(root), MARKERS_MAX))
    names = ("*",) if claimant.takes_any else claimant.names
    routes = (*names, *filter(claimant.serves, map(read_route, known)))
    text = f" {' '.join(claimant.queues)} \n{join_routes(routes)}"
    with suppress(RedisFull):
        key = agent_keys.claim_idle(root, claimant.name)
        yield RedisCommand(shard, ("SET", key, text, "PX", IDLE_MS))


def _grant(shard: int, claimant: Claimant, routes: Collection[str]) -> Operation[ClaimResult]:
    nonce = uuid4().hex  # also in the name: threads and processes may claim as one agent
    queues, served = " ".join(claimant.queues), join_routes(routes)
    request = ClaimRequest(f"{claimant.name}:{nonce}", nonce, 1, queues, served, claimant.lease_ms)
    result: ClaimResult = yield claim(shard, request)
    if result.permit_requests:
        verdicts = yield grant_permits(result.permit_requests)
        permitted: ClaimResult = yield claim_permitted(shard, request, verdicts)
        if permitted.claims:
            return permitted
    return result


def _prepare(namespace: str, granted: Claim) -> Operation[Claim | None]:
    """Returns the claim with its inputs; ends built-in steps and tasks that nobody could run."""
    delay_ms = 0
    try:
        ready = yield from with_inputs(namespace, granted)
        if ready.name not in FLOW_STEPS:
            return ready
        kind, body = "succeeded", dump_result(ready, (yield from _run_flow_step(ready)))
    except (RedisFull, QueueFull):
        kind, body, delay_ms = "snooze", b"", FULL_DELAY_MS
    except (*_FINAL_ERRORS, Refused) as error:
        if not is_error(error, *_FINAL_ERRORS, "flow-ended", "dependency-cycle"):
            raise
        reason = error.code if isinstance(error, CoordqError) else UnrecognizedData.code
        kind, body = "failed", error_body(error, reason)
    outcome = TaskOutcome(kind, granted.id, granted.fence, body, delay_ms)
    yield finish(shard_of(granted.id), [outcome])
    return None


def _run_flow_step(step: Claim) -> Operation[Any]:
    from coordq.work.flow.dynamic_map import expand
    from coordq.work.flow.store import add_tasks
    from coordq.work.flow.synthesis_step import run_synthesis

    if step.name == SYNTHESIZE:
        return run_synthesis(read_json(step.args))
    made = expand(step.id, read_json(step.args))
    for call in add_tasks(step.spec.flow, made.steps, made.edges, added_by=step.key):  # noqa: UP028 - replies are not for that iterator
        yield call
    return made.result
