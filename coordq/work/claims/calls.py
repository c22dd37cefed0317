"""Calls for claimants, which are agents that claim tasks without a worker.

A route says who may run a task. It is the task's name, followed by `@<role>+<capability>+...` if
the task has such a requirement, and by `+only-for:<agent>` if it has an assignee.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from typing import Any, Final

from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape
from coordq.engine.call import Call, paged
from coordq.errors import Refused
from coordq.work.tasks.builtin_names import EXPAND, RESERVED, SYNTHESIZE
from coordq.work.tasks.calls.claim import WORKERS_ONLY, Claim, can_serve, read_claim
from coordq.work.tasks.model import BY_LETTER, TaskState, unrecognized_record
from coordq.work.tasks.record import (
    state_letter,
)

ROUTES_PAGE: Final = 1000
"""How many ready lists one call reads."""
FLOW_NODES: Final = (EXPAND, SYNTHESIZE)


@dataclass(frozen=True, slots=True)
class Claimant:
    """An agent outside workers, and which tasks it takes."""

    name: str
    role: str
    capabilities: tuple[str, ...]
    names: tuple[str, ...]
    """The names of the tasks that it takes. If there are none, see `serves`."""
    queues: tuple[str, ...]
    lease_ms: int
    allow_declared: tuple[str, ...] = ()
    """The tasks that it takes although workers declare them; `*` matches any text."""

    @property
    def takes_any(self) -> bool:
        """Whether it has said nothing about its tasks, and so takes all that require nothing."""
        return not (self.names or self.role or self.capabilities)

    def takes(self, queue: str, route: str) -> bool:
        """Returns whether it takes tasks of a queue and route."""
        return queue in self.queues and self.serves(route)

    def serves(self, route: str) -> bool:
        """Returns whether it takes tasks of a route."""
        if route.endswith(WORKERS_ONLY):
            return False
        name, _, requirement = route.partition("@")
        names = self.names
        if name.startswith(RESERVED):
            names = FLOW_NODES  # the only built-in tasks that a claimant can run
        elif not names and (requirement or self.takes_any):
            # Any name will do. But an agent with a role or capabilities, and without names, gets
            # only tasks that require some.
            names = (name,)
        return can_serve(route, names, self.role, self.capabilities, agent=self.name)


def read_claimant(text: bytes) -> Claimant:
    """Reads a claimant as `list_ready_routes` has stored it. Raises one of READ_ERRORS."""
    name, role, capabilities, names, queues, lease_ms, allow_declared = read_json(text)
    return Claimant(
        name=check_shape(name, str),
        role=check_shape(role, str),
        capabilities=tuple(check_shape(capabilities, [str])),
        names=tuple(check_shape(names, [str])),
        queues=tuple(check_shape(queues, [str])),
        lease_ms=int(lease_ms),
        allow_declared=tuple(check_shape(allow_declared, [str])),
    )


@dataclass(frozen=True, slots=True)
class ReadyRoutes:
    """What is ready on a shard, and what workers would do there before they claim."""

    routes: dict[str, list[str]]
    """By queue, the most urgent first. A queue with its share of ROUTES_PAGE may have more."""
    has_expired_leases: bool
    has_due: bool
    has_outbox: bool
    has_preference: bool


@dataclass(frozen=True, slots=True)
class ClaimStatus:
    """A claim whose fence is still that of its task."""

    standing: str
    """`held` if the run may go on, or `ended` if it has stored an outcome. Otherwise the reason
    why it must stop: `cancelled`, `timeout`, or `deadline` for the total timeout."""
    claim: Claim
    state: TaskState
    claimant: str
    ran_ms: int
    """By Redis's clock."""
    outcome: bytes
    """When it has ended: the task's result or last error as JSON, if it has one."""


def routes_of(lists: Sequence[bytes]) -> list[str]:
    """Returns the route of each member of a ready index: `<priority digit><route>[~...]`."""
    return [member[1:].partition(b"~")[0].decode(errors="replace") for member in lists]


def list_ready_routes(shard: int, claimant: Claimant) -> Call[ReadyRoutes]:
    """Reads the first routes of the ready tasks of a claimant's queues, and notes that it asked."""
    queues = claimant.queues
    text = json.dumps(astuple(claimant))

    def read(reply: Any) -> ReadyRoutes:
        ready_lists, has_expired_leases, has_due, has_outbox, has_preference = reply
        return ReadyRoutes(
            routes=dict(zip(queues, map(routes_of, ready_lists), strict=True)),
            has_expired_leases=bool(has_expired_leases),
            has_due=bool(has_due),
            has_outbox=bool(has_outbox),
            has_preference=bool(has_preference),
        )

    return Call("tasks/list_ready_routes", shard, (text, ROUTES_PAGE // len(queues), *queues), read)


def list_external_claims(shard: int) -> Call[dict[bytes, str]]:
    """Reads which agents outside workers hold claims, by claim."""

    def read(reply: Any) -> dict[bytes, str]:
        _cursor, keys_and_names = reply
        pairs = zip(keys_and_names[::2], keys_and_names[1::2], strict=True)
        return {key: name.decode(errors="replace") for key, name in pairs}

    return paged("claims/list", shard, (), read)


def renew_claim(
    key: str, lease_ms: int, *, with_args: bool = False, me: str = ""
) -> Call[ClaimStatus | None]:
    """Renews a lease. The result is None if the claim is lost.

    Args:
        key: The claim, as `<task id>|<fence>`.
        with_args: Whether to read the arguments of the task too.
        me: If given, the call raises Refused for the claim of another agent.
    """
    task_id = key.partition("|")[0]

    def read(reply: Any) -> ClaimStatus | None:
        if reply[0] == b"stale":
            return None
        if reply[0] == b"foreign":
            raise Refused(
                f"Task {task_id} was claimed by another agent than {me!r}. Use your own token.",
                code="permission-denied",
            )
        standing, record, worker, ran_ms, outcome = reply
        claim = read_claim(task_id.encode(), record)
        if claim.unreadable:
            raise unrecognized_record(task_id)
        state = BY_LETTER[state_letter(record)]
        holder = worker.decode(errors="replace")
        return ClaimStatus(standing.decode(), claim, state, holder, ran_ms, outcome)

    return Call("claims/renew", shard_of(task_id), (key, lease_ms, int(with_args), me), read)
