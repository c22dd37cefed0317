"""All operations on one shard, one method each, for tests.

They run on a real server. Only time is simulated: leases and due times are moved into the past, so
nobody has to wait for them. `audit` recounts the whole shard.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import count
from typing import Any

from coordq.base.ids import new_id
from coordq.engine import keys
from coordq.engine.call import Argument, Call
from coordq.engine.sync_engine import Engine
from coordq.work.tasks.calls import cancel, claim, finish, queries
from coordq.work.tasks.calls import enqueue as ordering
from coordq.work.tasks.calls import heartbeat as beating
from coordq.work.tasks.calls.cancel import Cancellation
from coordq.work.tasks.calls.claim import Claim, ClaimRequest, ClaimResult, TaskClaim
from coordq.work.tasks.calls.enqueue import EnqueueResult, TaskRequest
from coordq.work.tasks.calls.finish import TaskOutcome
from coordq.work.tasks.calls.queries import TaskDetails
from coordq.work.tasks.dead_letters import calls
from coordq.work.tasks.events.model import Event, read_entry
from coordq.work.tasks.model import Task
from coordq.work.tasks.options.model import DEFAULTS, make_template
from coordq.work.tasks.queues import calls as queue
from coordq.work.tasks.queues._sync.api import QueuesAPI
from coordq.work.tasks.queues._sync.stats import read_stats
from coordq.work.tasks.queues.calls import Queue
from coordq.work.values.payload import dump_args
from tests.work.shard_audit import audit

WORKER = "w1"
CLAIMANT = f"{WORKER}/1:a"
ERROR = b'{"type":"Boom","message":"it broke","reason":"error"}'
_BODIES = {
    "succeeded": b"null",
    "snooze": b"",
    "release": b"",
    "suspend": b'{"kind":"time","key":"nap"}',
}
_nonces = count(1)


def task_request(
    name: str = "job",
    args: dict[str, Any] | None = None,
    *,
    id: str | None = None,  # noqa: A002 - the option has this name
    reply_to: str = "",
    shard: int = 0,
    **options: Any,
) -> TaskRequest:
    """A request for one task, ready to be enqueued."""
    task_template = make_template(name, DEFAULTS.merge(**options))
    return TaskRequest(id or new_id(shard), task_template, dump_args(name, args or {}), reply_to)


def task_requests(amount: int, name: str = "job", **options: Any) -> list[TaskRequest]:
    """Requests that differ only in their ids and arguments: one group of a call."""
    first = task_request(name, **options)
    rest = (TaskRequest(new_id(), first.template, b'{"n":%d}' % n) for n in range(1, amount))
    return [first, *rest]


def claim_request(
    want: int = 1,
    *,
    queues: str = "default",
    served: Iterable[str] = ("job",),
    claimant: str = CLAIMANT,
    nonce: str | None = None,
    lease_ms: int = 60_000,
) -> ClaimRequest:
    """The claim of a worker that knows tasks named `job`."""
    return ClaimRequest(
        claimant, nonce or f"n{next(_nonces)}", want, queues, claim.join_routes(served), lease_ms
    )


class ShardClient:
    """The operations on one shard of a namespace."""

    def __init__(self, engine: Engine, shard: int = 0) -> None:
        self.engine = engine
        self.shard = shard
        self.root = keys.root(engine.namespace, shard)
        self.audit_at_end = True
        """Whether the shard is audited after the test; off where the test writes invalid data."""

    # -- producers -----------------------------------------------------------------------------

    def enqueue_request(self, request: TaskRequest, *, on_full: str | None = None) -> EnqueueResult:
        """Enqueue one request."""
        return self.engine.run(ordering.enqueue(request, on_full=on_full))

    def enqueue_requests(
        self, requests: list[TaskRequest], *, on_full: str = "wait"
    ) -> list[EnqueueResult]:
        """Enqueue several requests in one call."""
        return self.engine.run(ordering.enqueue_many(requests, on_full=on_full))

    def enqueue(self, name: str = "job", args: dict[str, Any] | None = None, **options: Any) -> str:
        """Enqueue a task that must be accepted. Returns its id."""
        request = task_request(name, args, shard=self.shard, **options)
        result = self.enqueue_request(request)
        assert result == EnqueueResult(request.id)
        return result.id

    # -- workers -------------------------------------------------------------------------------

    def claim(self, want: int = 1, **how: Any) -> ClaimResult:
        """Claim up to `want` tasks."""
        return self.engine.run(claim.claim(self.shard, claim_request(want, **how)))

    def claim_all(self, want: int, **how: Any) -> list[Claim]:
        """Claim up to `want` tasks, in as many calls as that takes."""
        claims: list[Claim] = []
        while len(claims) < want:
            result = self.claim(want - len(claims), **how)
            claims += result.claims
            if not result.more:
                break
        return claims

    def claim_only(self, **how: Any) -> Claim:
        """Claim the only ready task."""
        (claim,) = self.claim(1, **how).claims
        return claim

    def claim_by_id(self, task_id: str, version: int = -1, **how: Any) -> Claim:
        """Claim a task by its id."""
        request = claim_request(1, **how)
        return self.engine.run(
            claim.claim_one(
                task_id,
                version=version,
                claimant=request.claimant,
                nonce=request.nonce,
                lease_ms=request.lease_ms,
            )
        )

    def finish(
        self, *outcomes: TaskOutcome, then: ClaimRequest | None = None
    ) -> finish.FinishResult:
        """Commit outcomes, and claim what `then` asks for."""
        return self.engine.run(finish.finish(self.shard, outcomes, then))

    def finish_one(
        self,
        held: Claim | TaskClaim,
        kind: str = "succeeded",
        body: bytes | None = None,
        delay_ms: int = 0,
    ) -> str:
        """Commit the outcome of one claim. Returns the status."""
        if body is None:
            body = _BODIES.get(kind, ERROR)
        outcome = TaskOutcome(kind, held.id, held.fence, body, delay_ms)
        (status,) = self.finish(outcome).statuses
        return status

    def cleaning_task(self) -> str:
        """Make a task that was cancelled, and is ready for the run of its clean-up steps."""
        held = self.claim_by_id(self.enqueue())
        self.finish(TaskOutcome("snooze", held.id, held.fence, b"", 60_000, has_clean_up=True))
        self.cancel(held.id)
        return held.id

    def heartbeat(
        self, *, worker: str = WORKER, lease_ms: int = 60_000, info: bytes = b"{}"
    ) -> beating.HeartbeatReply:
        """Send a heartbeat."""
        request = beating.HeartbeatRequest(worker, info, lease_ms)
        return self.engine.run(beating.heartbeat(self.shard, request))

    def claims_of(self, worker: str = WORKER) -> set[str]:
        """Return the keys of the claims that live under a worker's lease."""
        return self.engine.run(beating.list_worker_claims(self.shard, worker))

    def reclaim_expired(self, limit: int = 100) -> beating.ReclaimResult:
        """Take back expired claims."""
        return self.engine.run(beating.reclaim_expired(self.shard, limit=limit))

    def release(
        self, *held: Claim, reason: str = "shutdown", claimants: tuple[str, ...] = ()
    ) -> int:
        """Release claims. Returns how many were still held."""
        members = [each.key for each in held]
        call = beating.release(self.shard, members, reason=reason, claimants=claimants)
        return len(self.engine.run(call))

    # -- other clients -------------------------------------------------------------------------

    def cancel(self, task_id: str, reason: str = "no longer wanted") -> Cancellation:
        """Cancel a task, or ask its worker to stop it."""
        return self.engine.run(cancel.cancel_task(task_id, reason=reason))

    def requeue(self, *ids: str) -> list[str]:
        """Make ended and scheduled tasks ready."""
        return [answer for answer, _ in self.engine.run(calls.requeue_tasks(ids))]

    def delete(self, *ids: str) -> int:
        """Delete ended tasks."""
        return self.engine.run(calls.delete_tasks(ids))[0]

    def set_queue_options(self, name: str = "default", **settings: int | bool) -> Queue:
        """Change settings of a queue."""
        return self.engine.run(queue.set_queue_options(self.shard, name, **settings))

    def purge(self, name: str = "default", limit: int = 500) -> tuple[int, bool]:
        """Cancel a page of the waiting tasks. Returns how many, and whether another follows."""
        queues = QueuesAPI(self.engine)
        ids = queues.backlog_ids(name)
        return queues.purge(name, ids[:limit]), len(ids) > limit

    def pages(self, call: Call[Any]) -> Iterator[list[Any]]:
        """Runs a paged call one page at a time, and yields each reply as Redis has sent it."""
        cursor: bytes | None = None
        while cursor != b"":
            args = (*call.args[:-1], cursor or b"")
            reply: list[Any] = self.run(Call(call.script, call.shard, args, list, raw=True))
            yield reply
            cursor = reply[0]

    def stats(self) -> queue.NamespaceStats:
        """Statistics of the namespace."""
        return read_stats(self.engine)

    def queue(self, name: str = "default") -> Queue:
        """The shard's part of a queue."""
        ((_, fields, age_ms, oldest_id),) = self.engine.run(queue.get_queues(self.shard, [name]))
        assert fields is not None
        return queue.read_queue(name, fields, age_ms, oldest_id)

    def details(self, task_id: str) -> TaskDetails:
        """A task and its surroundings."""
        return self.engine.run(queries.get_task(task_id))

    def task(self, task_id: str) -> Task:
        """A task."""
        return self.details(task_id).task

    def state(self, task_id: str) -> str:
        """The name of a task's state."""
        return self.task(task_id).state.value

    def events(self) -> list[Event]:
        """All events, oldest first."""
        entries = self.execute("XRANGE", self.key("events"), "-", "+")
        return [event for entry in entries for event in read_entry(self.shard, entry)]

    def event_kinds(self, task_id: str) -> list[str]:
        """The kinds of a task's events, oldest first."""
        return [event.kind for event in self.events() if event.subject == task_id]

    # -- time and plain commands ---------------------------------------------------------------

    def execute(self, *command: Argument) -> Any:
        """Run a plain Redis command."""
        return self.engine.execute(self.shard, *command)

    def run(self, call: Call[Any]) -> Any:
        """Run any other call."""
        return self.engine.run(call)

    def key(self, rest: str) -> str:
        """The key of the shard that ends in `rest`."""
        return self.root + rest

    def now_ms(self) -> int:
        """The time, by Redis's clock."""
        seconds, micros = self.execute("TIME")
        return int(seconds) * 1000 + int(micros) // 1000

    def expire_worker_lease(self, worker: str = WORKER) -> None:
        """Let the lease of a worker have expired, without a silence that looks like an outage."""
        self.execute("ZREM", self.key("workers"), worker)
        self.execute("ZADD", self.key("worker-leases"), self.now_ms() - 1, worker)

    def expire_leases(self, *held: Claim, ago_ms: int = 1) -> None:
        """Give claims leases of their own, which have expired."""
        for each in held:
            self.execute("ZADD", self.key("lease"), self.now_ms() - ago_ms, each.key)

    def make_due(self, *members: str, ago_ms: int = 1) -> None:
        """Let entries of the due times be due."""
        for member in members:
            self.execute("ZADD", self.key("due"), self.now_ms() - ago_ms, member)

    def promote(self) -> None:
        """Process what is due: every claim does, even one that gets no task."""
        self.claim(1, served=("nothing-is-called-this",))

    def count_markers(self, route: str = "job", queue: str = "default") -> int:
        """How many markers a route has, each of which wakes a worker."""
        return int(self.execute("ZCARD", self.key(f"marker:{queue}:{route}")))

    def dump(self) -> dict[str, bytes]:
        """All keys with their contents, to compare them later. Even a refusal has a receipt."""
        names = sorted(name for name in self.keys_of_shard() if "}:receipt:" not in name)
        return {name: self.execute("DUMP", name) for name in names}

    def keys_of_task(self, task_id: str) -> list[str]:
        """The keys that name a task."""
        return [name for name in self.keys_of_shard() if task_id in name]

    def keys_of_shard(self) -> Iterator[str]:
        """All keys of the shard."""
        cursor: bytes | str = "0"
        while True:
            cursor, found = self.execute("SCAN", cursor, "MATCH", f"{self.root}*", "COUNT", 1000)
            yield from (name.decode() for name in found)
            if cursor == b"0":
                return

    def audit(self) -> None:
        """Recount the shard from its records, and compare that with its indexes."""
        audit(self.execute, self.root)


def error_body(reason: str = "error", message: str = "it broke") -> bytes:
    """The body of an outcome that is not a success."""
    return json.dumps(
        {"type": "Boom", "message": message, "reason": reason}, separators=(",", ":")
    ).encode()
