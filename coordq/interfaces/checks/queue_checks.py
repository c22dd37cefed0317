"""Checks of queues, limits, claims and dead letters."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from coordq.base.wording import join_names, pluralize
from coordq.interfaces.checks.finding import CheckFinding, Grade, finding
from coordq.interfaces.text_format import format_size, format_whole_seconds, one_line
from coordq.work.claims._sync.claim_next import active_claimants
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.tasks.calls.heartbeat import count_claims

if TYPE_CHECKING:
    from coordq.interfaces.checks.inspection import Inspection
    from coordq.work.tasks.queues.calls import Queue

SLOW_MS: Final = 30_000
"""A queue needs attention when its oldest ready task has waited longer than this."""
SHOWN_MAX: Final = 3


def check_claims(inspection: Inspection) -> Iterator[CheckFinding]:
    """Warns about claims whose leases have expired but have not been reclaimed."""
    client = inspection.client
    held, expired = map(sum, zip(*client.engine.run_on_shards(count_claims), strict=True))
    if not expired:
        message = f"{pluralize(held, 'task')} claimed, no lease has expired"
        yield finding("claims", "ok", message, held=held)
        return
    claims = pluralize(held, "claim")
    message = f"{expired:,} of {claims} expired; any running worker takes them back"
    found = finding("claims", "warn", message, held=held, expired=expired)
    yield found.with_title("Expired claims")


def check_queues(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports queues that are slow, without a worker, full or paused."""
    stats = inspection.stats
    findings = [*_waiting(inspection), *_full(stats.queues), *_paused(stats.queues)]
    for found in findings or [finding("queues", "ok", pluralize(len(stats.queues), "queue"))]:
        yield replace(found, facts=found.facts | {"dead": stats.dead_letters})


def _waiting(inspection: Inspection) -> Iterator[CheckFinding]:
    # Skip the queue of plan items. No worker serves it, and its tasks are meant to wait until an
    # agent claims them.
    ready = [
        queue
        for queue in inspection.stats.queues
        if queue.ready and not queue.paused and queue.name != PLAN_ITEMS_QUEUE
    ]
    ready.sort(key=_waited_ms, reverse=True)
    # Find the queues from which no worker or outside agent takes tasks.
    unserved = {queue.name for queue in ready}
    unserved -= {name for worker in inspection.live_workers for name in worker.typed_info.queues}
    if unserved:
        claimants = inspection.read(active_claimants, inspection.client.engine)
        unserved -= {name for claimant in claimants for name in claimant.queues}
    # A queue without workers is not abandoned if `coordq fleet up` starts its workers on demand.
    abandoned = unserved - inspection.on_demand("queues")
    waiting = [queue for queue in ready if queue.name in abandoned or _waited_ms(queue) > SLOW_MS]
    # Sort queues without workers first, so that they are among the few queues shown.
    waiting.sort(key=lambda queue: queue.name not in abandoned)
    for queue in waiting[:SHOWN_MAX]:
        tasks = pluralize(queue.ready, "ready task")
        age = format_whole_seconds(_waited_ms(queue))
        message = f"the queue {queue.name} has {tasks} and {queue.running:,} running"
        if queue.name in unserved:
            message = f"no worker runs tasks of {queue.name}, which has {tasks}"
        message += f"; the oldest has been ready for {age}"
        grade: Grade = "warn"
        if queue.name in abandoned and not inspection.live_workers:
            grade = "bad"
            message += ". No worker is alive: start one with `coordq worker`"
        found = finding("queues", grade, message, queues=[queue.name])
        found = found.with_title(f"Tasks wait in the queue {queue.name}")
        yield found.with_link("Find out why", "/tasks", queue=queue.name, state="ready")
    if others := [queue.name for queue in waiting[SHOWN_MAX:]]:
        found = finding("queues", "warn", f"tasks also wait in {join_names(others)}", queues=others)
        found = found.with_title(f"Tasks wait in {pluralize(len(others), 'more queue')}")
        yield found.with_link("See the queues", "/queues", sort="oldest")


def _waited_ms(queue: Queue) -> int:
    return queue.oldest_ready_ms or 0


def _full(queues: tuple[Queue, ...]) -> Iterator[CheckFinding]:
    for queue in queues:
        if queue.is_full:
            if 0 < queue.max_backlog <= queue.backlog:
                used = f"{queue.backlog:,} of {queue.max_backlog:,} tasks"
            else:
                used = f"{format_size(queue.bytes)} of {format_size(queue.max_bytes)}"
            message = f"the queue {queue.name} is full: {used}. Producers wait or are rejected"
            found = finding("queues", "warn", message, queues=[queue.name])
            found = found.with_title("Full queues")
            yield found.with_link("See the full queues", "/queues", sort="backlog")


def _paused(queues: tuple[Queue, ...]) -> Iterator[CheckFinding]:
    for queue in queues:
        if queue.paused:
            tasks = pluralize(queue.ready, "ready task")
            message = f"the queue {queue.name} is paused with {tasks}"
            grade: Grade = "warn" if queue.ready else "info"
            found = finding("queues", grade, message, queues=[queue.name])
            found = found.with_title("Paused queues")
            yield found.with_link("See the paused queues", "/queues", sort="backlog")


def check_limits(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports the limits that are delaying tasks. That is their purpose, if they have been set."""
    limits = [limit for limit in inspection.read(inspection.client.limits.list) if limit.waiting]
    if unset := sorted({limit.limiter.partition(":")[0] for limit in limits if limit.is_unset}):
        message = (
            f"Tasks wait for a limit that was never set: {join_names(unset)}. Run "
            f"`coordq queue limit set {unset[0]}` with its settings, or with --unlimited"
        )
        found = finding("limits", "bad", one_line(message), unset=unset)
        found = found.with_title("A limit was never set")
        yield found.with_link("See the limits", "/queues#limits")
    limits = [limit for limit in limits if not limit.is_unset]
    if not limits:
        return
    names = join_names([limit.limiter for limit in limits])
    waiting = sum(limit.waiting for limit in limits)
    message = f"{pluralize(waiting, 'task')} may not start yet because of {names}"
    found = finding("limits", "info", one_line(message), waiting=waiting)
    yield found.with_title("Tasks wait for a limit").with_link("See the limits", "/queues#limits")


def check_dead_letters(inspection: Inspection) -> Iterator[CheckFinding]:
    """Warns of tasks that have used up their retries."""
    if dead := inspection.stats.dead_letters:
        message = (
            f"{pluralize(dead, 'task')} failed, and will run again only if requeued. "
            "See `coordq dead-letter list`"
        )
        found = finding("dead-letters", "warn", message, dead=dead)
        found = found.with_title(pluralize(dead, "dead letter"))
        yield found.with_link("Review the errors", "/dead-letters")
