"""Calls for agents that claim tasks without a worker."""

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
from coordq.work.tasks.calls.claim import Claim, can_serve, read_claim
from coordq.work.tasks.model import BY_LETTER, TaskState, unrecognized_record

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
    """Of tasks; none: any."""
    queues: tuple[str, ...]
    lease_ms: int

    @property
    def takes_any(self) -> bool:
        """Whether it has said nothing about its tasks, and so takes all that require nothing."""
        return not (self.names or self.role or self.capabilities)

    def takes(self, queue: str, route: str) -> bool:
        """Whether it takes tasks of a queue and route."""
        return queue in self.queues and self.serves(route)

    def serves(self, route: str) -> bool:
        """Whether it takes tasks of a route."""
        name, _, requirement = route.partition("@")
        names = FLOW_NODES if name.startswith(RESERVED) else self.names
        if not names and (requirement or self.takes_any):
            names = (name,)
        return can_serve(route, names, self.role, self.capabilities)


def read_claimant(text: bytes) -> Claimant:
    """Reads a claimant as `list_ready_routes` has stored it. Raises one of READ_ERRORS."""
    name, role, *lists, lease_ms = read_json(text)
    capabilities, names, queues = (tuple(check_shape(one, [str])) for one in lists)
    return Claimant(
        check_shape(name, str), check_shape(role, str), capabilities, names, queues, int(lease_ms)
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

    verdict: str
    """held; cancelled, deadline or timeout: the run must stop; ended: it has stored an outcome."""
    claim: Claim
    state: TaskState
    claimant: str
    ran_ms: int
    """By Redis's clock."""
    outcome: bytes
    """When it has ended: the task's result or last error as JSON, if it has one."""


def routes_of(lists: Sequence[bytes]) -> list[str]:
    """The route of each member of a ready index."""
    return [one[1:].partition(b"~")[0].decode(errors="replace") for one in lists]


def list_ready_routes(shard: int, claimant: Claimant) -> Call[ReadyRoutes]:
    """Read the first routes of the ready tasks of a claimant's queues, and note that it asked."""
    queues = claimant.queues
    text = json.dumps(astuple(claimant))

    def read(reply: Any) -> ReadyRoutes:
        routes = dict(zip(queues, map(routes_of, reply[0]), strict=True))
        return ReadyRoutes(routes, *map(bool, reply[1:]))

    return Call("tasks/list_ready_routes", shard, (text, ROUTES_PAGE // len(queues), *queues), read)


def list_external_claims(shard: int) -> Call[dict[bytes, str]]:
    """Read which agents outside workers hold claims, by claim."""

    def read(reply: Any) -> dict[bytes, str]:
        pairs = zip(reply[1][::2], reply[1][1::2], strict=True)
        return {key: name.decode(errors="replace") for key, name in pairs}

    return paged("claims/list", shard, (), read)


def renew_claim(
    key: str, lease_ms: int, *, with_args: bool = False, me: str = ""
) -> Call[ClaimStatus | None]:
    """Renew a lease. The reply is None when the claim is lost; it raises UnrecognizedData."""
    task_id = key.partition("|")[0]

    def read(reply: Any) -> ClaimStatus | None:
        if reply[0] == b"stale":
            return None
        if reply[0] == b"foreign":
            raise Refused(
                f"Task {task_id} was claimed by another agent than {me!r}. Use your own token.",
                code="permission-denied",
            )
        verdict, record, worker, ran_ms, outcome = reply
        claim = read_claim(task_id.encode(), record)
        if claim.unreadable:
            raise unrecognized_record(task_id)
        state = BY_LETTER[record[:1].decode()]
        holder = worker.decode(errors="replace")
        return ClaimStatus(verdict.decode(), claim, state, holder, ran_ms, outcome)

    return Call("claims/renew", shard_of(task_id), (key, lease_ms, int(with_args), me), read)
