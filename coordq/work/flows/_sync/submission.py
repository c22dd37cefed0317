# Generated from ../submission.py by scripts/generate: do not edit.
"""Submits and retries flows, waiting for room in their queues if necessary.

The scripts decide whether there is room; see lua/flows/lib/admit_flow.lua.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from coordq.base import inline
from coordq.base.clock import monotonic
from coordq.base.handler_state import waiting
from coordq.base.ids import new_id
from coordq.base.wording import pluralize
from coordq.engine.call import Call
from coordq.engine.sync_concurrency import sleep
from coordq.engine.sync_engine import Engine
from coordq.errors import Conflict, InvalidInput, QueueFull, UnrecognizedData
from coordq.work.flows import calls
from coordq.work.flows._sync.lookup import delete_flow, get_flow_view
from coordq.work.flows.model import CompiledFlow
from coordq.work.tasks.calls.enqueue import describe_backlog
from coordq.work.tasks.shards._sync.api import CHECK_S, find_room
from coordq.work.tasks.shards.calls import Backlog, RoomNeeded, full_error


def submit_flow(
    engine: Engine,
    flow: CompiledFlow,
    on_full: str,
    timeout_s: float,
    *,
    force: bool,
) -> None:
    """Stores a flow and starts it.

    Args:
        force: Submit the flow even if the fleet is read-only.
    """
    # Under an InlineRunner, treat "wait" as "force". The runner drains the queue only after this
    # call returns, so a wait for room could never succeed.
    cannot_drain = inline.runner is not None and inline.runner.runs_new_tasks_next(engine)
    is_forced = on_full == "force" or (on_full == "wait" and cannot_drain)
    needs = "" if is_forced else calls.needs_of_start(flow)
    deadline = monotonic() + (timeout_s if on_full == "wait" else 0)
    is_staged = False
    try:
        for call in calls.stage_pages(flow, force=force, needs=needs):
            _run_when_room(engine, call, deadline)
            is_staged = True
        _run_when_room(engine, calls.start(flow, force=force, needs=needs), deadline)
    except (QueueFull, InvalidInput) as error:
        is_refused = isinstance(error, QueueFull) or error.code == "cannot-order"
        if is_staged and is_refused:
            # Delete the pages that were already stored. A Conflict means that another caller has
            # started the same compiled flow meanwhile, so the flow must stay.
            with suppress(Conflict):
                delete_flow(engine, flow.id)
        raise


def retry_flow(engine: Engine, flow_id: str) -> None:
    """Retries a flow's unsuccessful tasks. Raises FlowNotFound, Conflict, QueueFull."""
    needs = ""
    # If a node's stored data is unreadable, retry without checking the queues for room. One damaged
    # node must not keep the other nodes from running.
    with suppress(UnrecognizedData):
        needs = calls.needs_of_retry(get_flow_view(engine, flow_id, nodes=True))
    next_page = partial(calls.retry, flow_id, retry_id=new_id(), needs=needs)
    more = True
    while more:
        more = (_run_when_room(engine, next_page(), deadline=0)).more


def _run_when_room[T](engine: Engine, call: Call[T | RoomNeeded], deadline: float) -> T:
    """Repeats a call until its queues have room. Raises QueueFull at the deadline."""
    while isinstance(result := engine.run(call), RoomNeeded):
        if full := find_room(engine, result):
            with waiting(result.queue):
                while full:
                    if monotonic() >= deadline:
                        raise _no_room_error(full, result)
                    sleep(CHECK_S)
                    full = find_room(engine, result)
    return result


def _no_room_error(backlog: Backlog, needed: RoomNeeded) -> QueueFull:
    error = full_error(backlog, needed.queue)
    if not backlog.has_room(1, 1):
        return error
    waiting_now = describe_backlog(
        backlog.tasks, backlog.max_backlog, backlog.bytes, backlog.max_bytes
    )
    return QueueFull(
        f"Queue {needed.queue!r} has no room for the tasks that this flow starts at once. They "
        f"need {pluralize(needed.tasks, 'place')} and {needed.bytes:,} bytes, and "
        f"{waiting_now} are waiting. Try again later, add workers, or raise its limit with "
        "`coordq queue set`.",
        **error.facts,
    )
