"""Script calls that claim tasks, and the `Claim` objects that they return.

A claim is the right to run a task until its lease expires. Each claim has a fencing token
(`fence`), which lets Redis reject writes from an earlier claim.

Workers select tasks by route. A route is the task name, followed by `@` and the required role,
capabilities or assignee if there are any (see `requirement` in options/spec.py). The header of
lua/tasks/claim.lua describes the arguments and the reply.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeGuard
from urllib.parse import unquote

from coordq.base.content_hash import digest
from coordq.base.ids import shard_of
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine.call import Argument, Call, NamedArguments, as_text, named_call
from coordq.engine.codes import FLAG, LEASE
from coordq.errors import Conflict
from coordq.work.tasks.model import BY_LETTER, task_not_found, unrecognized_record
from coordq.work.tasks.options.builtin_names import DJANGO_TASK, EXPAND
from coordq.work.tasks.options.spec import TaskSpec, read_requirement, read_spec
from coordq.work.tasks.record import StatusField, status_fields

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

    from coordq.base.claim_protocols import CurrentClaim, MessageLike
    from coordq.engine.dry_run import DryRun
    from coordq.work.journal.parsed import ParsedJournal
    from coordq.work.journal.saved_state import SavedState
    from coordq.work.tasks.calls.question_cycle import HeldResource

LEASE_MS: Final = LEASE.DEFAULT_MS
FIRST_CLAIM_VERSION: Final = 2
"""The value of `Task.version` at the first claim of a task that was ready when enqueued."""
WORKERS_ONLY: Final = "+:worker"
"""A route suffix that hides a task from outside agents.

It is used for a task that a worker has already begun.
"""


# Not frozen, because frozen dataclasses are slow to create.
@dataclass(slots=True, unsafe_hash=True)
class Claim:
    """A worker's right to run a task until its lease ends."""

    id: str
    fence: int
    version: int
    attempt: int
    """The number of the attempt that is about to start, counting from 1."""
    crashes: int
    """The number of times a worker died while running the task."""
    spec: TaskSpec
    args: bytes
    """The task's arguments as a JSON object."""
    key: str
    """The string `id|fence`, which identifies the claim in outcomes and reports."""
    has_checkpoint: bool = False
    """Whether an earlier run saved state, which `get_checkpoints` reads."""
    saved_state: SavedState | None = None
    """The state saved by earlier runs, once it has been loaded."""
    total_left_ms: int | None = field(default=None, compare=False)
    """The time left of the task's total timeout when Redis granted the claim, or None."""
    unreadable: str = ""
    """The parse error if the record is malformed. Only `id`, `fence` and `key` are valid then."""
    size: int = field(default=0, compare=False)
    """The size of the task's record in bytes."""
    holds_permits: bool = field(default=False, compare=False)
    """Whether the task holds a permit of any concurrency limit."""
    is_exclusive: bool = field(default=False, compare=False)
    """Whether the task was promised to run alone, by an ordered key or a concurrency of 1."""
    has_journal: bool = field(default=False, compare=False)
    journal: ParsedJournal | None = field(default=None, compare=False)
    """The task's parsed journal, once it has been loaded."""
    stored_args: bytes = field(default=b"", compare=False, repr=False)
    """The arguments as stored in Redis, if `args` was since replaced with the loaded values."""
    stop_reason: str = field(default="", compare=False)
    """Why the task is stopping: "cancelled" or "deadline".

    It is set only if the task was claimed just to run its clean-up steps.
    """
    is_held: bool = field(default=False, compare=False)
    """Whether the task is held because the last worker's code did not match its journal."""
    dry_replay: DryRun | None = field(default=None, compare=False)
    """Set on a simulated claim, whose run only checks that the code matches the journal."""
    secret_names: frozenset[str] = field(default=frozenset(), compare=False)
    """The names of the fields that the task's handler declares as secrets."""
    secret_defaults: dict[str, Any] | None = field(default=None, compare=False, repr=False)
    """The handler's secret default values, which do not appear in `args`."""
    secrets: list[str] | None = field(default=None, compare=False, repr=False)
    """The secret strings in the task's arguments, cached by `claim_secrets.secrets_of`."""
    flush_output: Callable[[], Future[None]] | None = field(default=None, compare=False, repr=False)
    """Sends the run's buffered chunks, from any thread. It is None while there are none."""
    # These are class attributes, not fields. Only the claim of a message has other values.
    message = None
    replier = ""

    @property
    def name(self) -> str:
        """The task's name."""
        return self.spec.name

    @property
    def handler_name(self) -> str:
        """The name of the handler that runs the task."""
        spec = self.spec
        return DJANGO_TASK if spec.role == DJANGO_TASK else spec.name

    @property
    def queue(self) -> str:
        """The queue that the task was claimed from."""
        return self.spec.queue


class MessageClaimLike(Protocol):
    """The bus's `MessageClaim`, which `work` cannot import. That class describes the members."""

    key: str
    args: bytes
    has_checkpoint: bool
    saved_state: None
    has_journal: bool
    journal: None
    waits: int

    @property
    def id(self) -> str: ...
    @property
    def fence(self) -> int: ...
    @property
    def attempt(self) -> int: ...
    @property
    def name(self) -> str: ...
    @property
    def handler_name(self) -> str: ...
    @property
    def queue(self) -> str: ...
    @property
    def spec(self) -> TaskSpec: ...
    @property
    def message(self) -> MessageLike: ...
    @property
    def agent_name(self) -> str: ...
    @property
    def group(self) -> str: ...
    @property
    def replier(self) -> str: ...
    @property
    def handled_by(self) -> str: ...
    @property
    def session_speaker(self) -> object: ...
    @property
    def owner_id(self) -> str: ...
    def holds(self) -> list[HeldResource]: ...
    def note_published(self, message_id: str) -> str: ...
    def reply(self, body: Any, kind: str) -> Call[Any]: ...
    def without_data(self) -> MessageClaimLike: ...


ClaimLike = Claim | MessageClaimLike
"""The claim of a task or of a message. `isinstance(claim, Claim)` tells them apart."""


def is_message_claim(claim: CurrentClaim) -> TypeGuard[MessageClaimLike]:
    """Returns whether a claim from `current_claims` is a listener's."""
    return claim.message is not None


@dataclass(frozen=True, slots=True)
class TaskClaim:
    """An outside agent's right to run a task until the lease expires."""

    id: str
    """The id of the task."""
    name: str
    """The name of the task."""
    attempt: int
    """The number of this attempt, from 1."""
    fence: int
    """The fencing token, which is greater with each claim of the task."""
    key: str
    """Identifies the claim for `client.tasks.claimed`."""
    spec: TaskSpec
    """The options of the task, as in `Task.spec`."""


def as_task_claim(claim: Claim) -> TaskClaim:
    """Returns the claim without the state that only a worker needs."""
    return TaskClaim(claim.id, claim.name, claim.attempt, claim.fence, claim.key, claim.spec)


def without_data(claim: Claim) -> Claim:
    """Returns a copy without the arguments, checkpoint and journal, to free memory after a run."""
    return replace(claim, args=b"{}", stored_args=b"", saved_state=None, journal=None)


@dataclass(frozen=True, slots=True)
class ClaimRequest:
    """Which tasks to claim, and for whom."""

    claimant: str
    """The caller's identity, as `<worker>/<child>:<number>`.

    `<child>` identifies the worker's child process, and `<number>` a claim loop in that process.
    Its claims live under the worker's lease. With a name of any other form, each claim has a lease
    of its own.
    """
    nonce: str
    """A unique value for each call. Retries reuse it, which makes them idempotent."""
    limit: int
    """The maximum number of tasks to claim."""
    queues: str
    """Space-separated queue names, in order of preference."""
    served: str
    """The tasks that the worker can run, as routes (see `spec.route`) joined by `join_routes`."""
    lease_ms: int = LEASE_MS
    prefetch: int = 0
    """How many tasks tasks/finish claims beyond `limit`, if they are all plain."""

    @property
    def args(self) -> tuple[Argument, ...]:
        """The arguments for tasks/claim and tasks/finish, passed by position for speed."""
        return (self.claimant, self.nonce, self.limit, self.lease_ms, self.queues, self.served)


NO_CLAIM: Final = ClaimRequest("-", "-", 0, "", "")


@dataclass(frozen=True, slots=True)
class ClaimResult:
    """The tasks that were claimed."""

    claims: tuple[Claim, ...]
    next_due_ms: int | None
    """The time until the shard's next timer is due, or None if there is no timer.

    A scheduled task is an example of a timer.
    """
    more: bool
    """Whether more tasks may be available to this claimant right now."""
    routes_version: int
    """A number that changes whenever the set of routes (`keys.routes`) changes."""
    waited_ms: int = -1
    """A sample of the queue wait time, taken from the middle task of the batch. -1 if unknown."""
    permit_requests: Sequence[bytes] = ()
    """Requests for the tasks that cannot be claimed until shard 0 grants them a permit.

    Shard 0 stores the state of all limits. See lua/limits/lib/shared_limits.lua.
    """
    is_held_back: bool = False
    """Whether Redis may have temporarily withheld ready tasks from this claimant.

    If so, claim again after `next_due_ms`.
    """


def sharing_with(peers: str, served: str, *, is_idle: bool, refill: int = 0) -> str:
    """Returns `served` with a marker that tells Redis to leave some tasks for idle processes.

    Args:
        peers: A hash that is equal for worker processes that serve the same queues and tasks.
            See lua/tasks/lib/idle_peers.lua.
        served: The value for `ClaimRequest.served`.
        is_idle: Whether the claiming process is running no tasks.
        refill: The number of tasks finishing in this call. The process may always claim that many.
    """
    return f"{served}={peers},{'idle' if is_idle else refill} "


def join_routes(routes: Iterable[str]) -> str:
    """Joins routes for `ClaimRequest.served`."""
    # Put a space on both sides of every route, so that Lua can test for a route with a substring
    # search for " <route> ".
    return f" {' '.join(sorted(routes))} "


def can_serve(
    route: str, names: Collection[str], role: str, capabilities: Collection[str], *, agent: str = ""
) -> bool:
    """Whether `agent`, with these task names, role and capabilities, may run tasks of `route`."""
    name, _, requirement = route.removesuffix(WORKERS_ONLY).partition("@")
    required_role, required, assignee = read_requirement(requirement)
    # EXPAND is the built-in task that creates the tasks of a map. Its route stores their task name
    # in place of a role, so the agent must have a handler with that name.
    if name == EXPAND and required_role:
        return required_role in names
    handler_name = DJANGO_TASK if required_role == DJANGO_TASK else name
    if handler_name not in names or assignee not in {"", agent}:
        return False
    return required_role in {"", role} and all(item in capabilities for item in required)


class RoutedAgentProtocol(Protocol):
    """The attributes used for routing, shared by a worker's agents and their registry entries."""

    @property
    def name(self) -> str:
        """The agent's name, which is matched against a task's assignee."""

    @property
    def role(self) -> str:
        """The agent's role, or "" if it has none."""

    @property
    def capabilities(self) -> Collection[str]:
        """The capabilities that the agent offers."""


def choose_agent(agents: Iterable[RoutedAgentProtocol], task_id: str, spec: TaskSpec) -> str:
    """Picks the agent to run a task, among a worker's agents that declare the task's name.

    Returns "" if no agent is eligible. Rendezvous hashing spreads tasks evenly over the eligible
    agents. Every attempt and replay of a task gets the same agent, and other processes can compute
    the same choice.
    """
    able = [
        agent.name
        for agent in agents
        if can_serve(spec.route, [spec.name], agent.role, agent.capabilities, agent=agent.name)
    ]
    return max(able, key=lambda name: digest(task_id, name), default="")


def read_claim(task_id: bytes, record: bytes) -> Claim:
    """Parses the record of a newly claimed task. A malformed record sets `Claim.unreadable`."""
    try:
        return _read_claim(task_id, record)
    except READ_ERRORS as error:
        # Return a claim marked as unreadable instead of raising. An exception would also discard
        # the other claims in the same reply, which Redis has already granted.
        text_id = task_id.decode()
        # The claim script just wrote the fence, so it is valid even in a damaged record.
        fence = int(status_fields(record)[StatusField.FENCE])
        key = f"{text_id}|{fence}"
        why = f"{error!r:.200}"
        return Claim(text_id, fence, 0, 1, 0, TaskSpec("?", "?"), b"{}", key, unreadable=why)


def _read_claim(task_id: bytes, record: bytes) -> Claim:
    # This is a hot path, so it parses the record itself instead of calling `tasks/record.py`.
    status, spec, args, *more = record.split(b"\n", 3)
    if args == b"@":
        raise ValueError("its arguments are gone")
    version, fence, attempt, crashes, rest = status[1:].split(b" ", 4)
    text_id = task_id.decode()
    token = fence.decode()
    flags = "" if rest.endswith(b" -") else rest.rpartition(b" ")[2].decode(errors="replace")
    return Claim(
        text_id,
        int(token),
        int(version),
        int(attempt),
        int(crashes),
        read_spec(spec),
        args,
        f"{text_id}|{token}",
        FLAG.HAS_CHECKPOINT in flags,
        total_left_ms=_total_left_ms(more[0]) if more else None,
        size=len(record),
        holds_permits=FLAG.HOLDS_PERMITS in flags,
        is_exclusive=FLAG.EXCLUSIVE in flags,
        has_journal=FLAG.HAS_JOURNAL in flags,
        is_held=FLAG.HELD in flags,
        stop_reason=_stop_reason(flags) if FLAG.CLEANS_UP in flags else "",
    )


def _stop_reason(flags: str) -> str:
    return "cancelled" if FLAG.CANCEL_REQUESTED in flags else "deadline"


def _total_left_ms(lines: bytes) -> int | None:
    """Parses the remaining total timeout, if the claim script appended it to the record."""
    last = lines.rpartition(b"\n")[2]
    return int(last) if last.isdigit() else None


def read_claim_result(reply: Sequence[Any]) -> ClaimResult:
    """Parses the claim fields in a reply from tasks/claim or tasks/finish."""
    granted, wait_ms, more, routes, waited_ms, *optional = reply
    return ClaimResult(
        # Ids and records alternate.
        tuple(map(read_claim, granted[::2], granted[1::2], strict=True)),
        None if wait_ms < 0 else wait_ms,
        more=more == 1,
        routes_version=routes,
        waited_ms=waited_ms,
        permit_requests=(optional and optional[0]) or (),
        is_held_back=more < 0,
    )


def claim(shard: int, request: ClaimRequest) -> Call[ClaimResult]:
    """Claims the most urgent ready tasks on a shard that match `request`."""
    return Call("tasks/claim", shard, request.args, read_claim_result, raw=True)


def claim_one(
    task_id: str, *, version: int = -1, claimant: str, nonce: str, lease_ms: int = LEASE_MS
) -> Call[Claim]:
    """Claims a task by ID if it still has the given version. -1 matches any version.

    Running the call may raise TaskNotFound or Conflict. A Conflict includes the task's state and
    version, or the limit that blocks the task.
    """
    ready_conflict = partial(Conflict, id=task_id, state="ready", version=version)

    def read(reply: Any) -> Claim:
        match reply[0]:
            case b"ok":
                _, claimed_id, record = reply
                return _read_claim(claimed_id, record)
            case b"conflict":
                _, letter, stored_version, _worker = reply
                state = BY_LETTER[letter.decode()]
                raise Conflict(
                    f"Task {task_id} is {state.value} at version {int(stored_version)} now, "
                    "so the claim was rejected. Read the task again.",
                    id=task_id,
                    state=state.value,
                    version=int(stored_version),
                )
            case b"limited":
                limiter = unquote(reply[1].decode())
                raise ready_conflict(
                    f"Task {task_id} may not start now: limit {limiter!r} has no room for it. "
                    f"See `coordq queue limit show {limiter}`.",
                    limit=limiter,
                )
            case b"begun":
                raise ready_conflict(
                    f"A worker has begun task {task_id}, so only a worker can continue it. Start "
                    "one, or cancel the task."
                )
            case b"assigned":
                assignee = as_text(reply[1])
                message = f"Task {task_id} is assigned to {assignee}: leave it to that agent."
                raise ready_conflict(message, assignee=assignee)
            case b"foreign":
                raise unrecognized_record(task_id)
            case _:
                raise task_not_found(task_id)

    args: NamedArguments = {
        "claimant": claimant,
        "nonce": nonce,
        "lease_ms": lease_ms,
        "id": task_id,
        "version": version,
    }
    return named_call("tasks/claim_one", shard_of(task_id), args, read, raw=True)


def read_route(key: bytes) -> str:
    """Extracts the route from a member of the Redis set `routes`, which is "<queue> <route>"."""
    return key.decode(errors="replace").partition(" ")[2]
