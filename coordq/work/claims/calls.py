"""Redis calls for outside agents (*claimants*), which claim tasks without being workers.

Ready tasks are grouped by *route*, a string that says who may run them. A route begins with the
task name. If the task requires a role or capabilities, `@<role>+<capability>+...` follows. If the
task is assigned to one agent, the route ends with `+only-for:<agent>`.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import astuple, dataclass, fields
from typing import Any, Final

from coordq.base.ids import shard_of
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import read_as
from coordq.engine.call import Call, as_dict, as_text, paged
from coordq.errors import Refused
from coordq.work.tasks.calls.claim import WORKERS_ONLY, Claim, can_serve, read_claim
from coordq.work.tasks.model import BY_LETTER, TaskState, unrecognized_record
from coordq.work.tasks.options.builtin_names import EXPAND, RESERVED, SYNTHESIZE
from coordq.work.tasks.record import state_letter

ROUTES_PAGE: Final = 1000
"""The maximum number of routes with ready tasks that one Redis call reads."""
FLOW_NODES: Final = (EXPAND, SYNTHESIZE)
PLAN_ITEM_KEPT_S: Final = 90 * 86_400
"""How long a plan item's result and last progress report are kept.

Later items may need them for weeks.
"""


@dataclass(frozen=True, slots=True)
class Claimant:
    """An agent that claims tasks without a worker, and the filters that select its tasks."""

    name: str
    role: str
    capabilities: tuple[str, ...]
    names: tuple[str, ...]
    """The task names that the claimant accepts. See `serves` for how an empty tuple is treated."""
    queues: tuple[str, ...]
    lease_ms: int
    allow_declared: tuple[str, ...] = ()
    """Task names that may be claimed even though workers declare them. `*` is a wildcard."""

    @property
    def takes_any(self) -> bool:
        """Whether the claimant has no filters, and so accepts any task without requirements."""
        return not (self.names or self.role or self.capabilities)

    def takes(self, queue: str, route: str) -> bool:
        """Returns whether the claimant accepts tasks with this queue and route."""
        return queue in self.queues and self.serves(route)

    def serves(self, route: str) -> bool:
        """Returns whether the claimant accepts tasks with this route."""
        if route.endswith(WORKERS_ONLY):
            return False
        name, _, requirement = route.partition("@")
        names = self.names
        if name.startswith(RESERVED):
            # Among the built-in tasks, a claimant may run only the nodes of flows.
            names = FLOW_NODES
        elif not names and (requirement or self.takes_any):
            # The claimant has no name filter, so accept this task name. The condition above has one
            # more effect: a claimant that filters only by role or capabilities skips tasks without
            # any requirement.
            names = (name,)
        return can_serve(route, names, self.role, self.capabilities, agent=self.name)


def read_claimant(text: bytes) -> Claimant:
    """Parses a claimant stored by `list_ready_routes`. Raises one of READ_ERRORS if malformed."""
    names = (field.name for field in fields(Claimant))
    return read_as(Claimant, dict(zip(names, read_json(text), strict=True)))


@dataclass(frozen=True, slots=True)
class ReadyRoutes:
    """The routes that have ready tasks on a shard, and which maintenance work is pending there."""

    routes: dict[str, list[str]]
    """The routes that have ready tasks in each queue, most urgent first.

    A list may be incomplete. One call reads at most `ROUTES_PAGE` routes, and each queue gets an
    equal share of that limit.
    """
    has_expired_leases: bool
    has_due: bool
    has_outbox: bool
    has_preference: bool


@dataclass(frozen=True, slots=True)
class ClaimStatus:
    """The status of a claim whose fencing token is still the task's current one."""

    standing: str
    """Whether the run may continue.

    - `held`: the run still holds its claim, and may continue.
    - `ended`: the run has already stored an outcome.
    - `cancelled`, `timeout` or `deadline` (the total timeout): the run must stop for that reason.
    """
    claim: Claim
    state: TaskState
    claimant: str
    ran_ms: int
    """How long the run has lasted, measured with the Redis clock."""
    outcome: bytes
    """The task's result or last error as JSON. Empty until the claim has ended."""


def routes_of(lists: Sequence[str]) -> list[str]:
    """Extracts the routes from the members of a queue's `ready-index` sorted set.

    Each member has the form `<priority digit><route>[~...]`. See lua/tasks/lib/ready_lists.lua.
    """
    return [member[1:].partition("~")[0] for member in lists]


def list_ready_routes(shard: int, claimant: Claimant) -> Call[ReadyRoutes]:
    """Reads which routes have ready tasks, and records the outside agent as active."""
    queues = claimant.queues
    text = json.dumps(astuple(claimant))

    def read(reply: Any) -> ReadyRoutes:
        ready_lists, *flags = reply
        routes = dict(zip(queues, map(routes_of, ready_lists), strict=True))
        return ReadyRoutes(routes, *map(bool, flags))

    return Call("tasks/list_ready_routes", shard, (text, ROUTES_PAGE // len(queues), *queues), read)


def list_external_claims(shard: int) -> Call[dict[str, str]]:
    """Reads the claims held by outside agents, as a mapping from claim key to agent name."""
    return paged("claims/list", shard, (), lambda reply: as_dict(reply[1]))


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
                f"Task {task_id} was claimed by an agent other than {me!r}. Use your own token.",
                code="permission-denied",
            )
        standing, record, worker, ran_ms, outcome = reply
        claim = read_claim(task_id.encode(), record)
        if claim.unreadable:
            raise unrecognized_record(task_id)
        state = BY_LETTER[state_letter(record)]
        return ClaimStatus(as_text(standing), claim, state, as_text(worker), ran_ms, outcome)

    args = (key, lease_ms, int(with_args), me)
    return Call("claims/renew", shard_of(task_id), args, read, raw=True)


def free_plan_results(shard: int) -> Call[bool]:
    """Frees one page of the task results kept for deleted plans. Returns whether more remain."""
    return Call("plans/free_results", shard, (PLAN_ITEM_KEPT_S,), bool)
