"""A claim of an agent outside workers as a value, and the checks of its arguments and results.

All that a call needs is in the claim's token and in Redis, so each may run in another process.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.names import check_name, invalid_name
from coordq.engine.call import Call
from coordq.errors import (
    InvalidArguments,
    InvalidInput,
    InvalidOption,
    PayloadTooLarge,
    StaleClaim,
    invalid_time,
    too_large,
)
from coordq.work.claims.calls import Claimant
from coordq.work.tasks.blobs.model import VALUE_MAX
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.option_values import to_seconds
from coordq.work.tasks.payload import dump_args

PLAN_ITEMS_QUEUE: Final = "plan-items"
"""The queue of the tasks that stand for claims of a plan's items. No worker serves it."""
PLAN_ITEM_KEPT_S: Final = 90 * 86_400
"""For the result and the last note of an item. Agents may get to the next items weeks later."""
LEASE_MIN_MS: Final = 100
LEASE_MAX_MS: Final = 12 * 3_600_000

NAMES_MAX: Final = 100
"""Of queues, task names and capabilities."""


def check_lease(lease: object) -> int:
    """Returns a lease in milliseconds. Raises InvalidOption (invalid-time)."""
    lease_ms = round(to_seconds("lease", lease) * 1000)
    if not LEASE_MIN_MS <= lease_ms <= LEASE_MAX_MS:
        raise invalid_time("lease", f"lease={lease!r}: give from 0.1 seconds to 12 hours.")
    return lease_ms


@dataclass(frozen=True, slots=True)
class HeldClaim:
    """A claim of an agent outside workers."""

    claim: Claim
    claimant: str
    lease_ms: int

    @property
    def token(self) -> str:
        """Names the claim and its lease, in characters that no shell interprets."""
        return f"{self.claim.id}.{self.claim.fence}.{self.lease_ms}"


def dump_result(claim: Claim, result: Any) -> bytes:
    """Writes a result by the rules for arguments.

    Raises:
        InvalidInput: If the result is not JSON (`invalid-value`).
        PayloadTooLarge: If it is too large.
    """
    try:
        wrapped = dump_args(claim.name, {"result": result}, VALUE_MAX)
        return wrapped.removeprefix(b'{"result":').removesuffix(b"}")
    except PayloadTooLarge as error:
        raise too_large(f"The result of task {claim.id}", error.facts["size"], VALUE_MAX) from error
    except InvalidArguments as error:
        problem = error.facts["problem"]
        raise InvalidInput(
            f"Task {claim.id} cannot have this result: {problem}.", code="invalid-value"
        ) from error


def claim_lost(task_id: str) -> StaleClaim:
    """Returns the error for a claim that is no longer held."""
    return StaleClaim(
        f"The claim of task {task_id} is no longer held, and the task may run elsewhere. Stop "
        "working on it. If its lease expired, beat more often or claim with a longer lease.",
        id=task_id,
    )


def make_claimant(
    name: str,
    *,
    role: str,
    capabilities: object,
    names: object,
    queues: object,
    lease: object,
    allow_declared: object = None,
) -> Claimant:
    """Checks the arguments of a claim. Raises InvalidInput (invalid-name), InvalidOption."""
    check_name("claimant", name)
    if ":" in name:  # a claim stores its holder as `<name>:<nonce>`
        raise invalid_name("claimant", name, "leave out ':'")
    task_names = _selected_names("names", "task", names)
    return Claimant(
        name,
        "" if role == "" else check_name("role", role),
        _names("capabilities", "capability", capabilities),
        task_names,
        _selected_names("queues", "queue", queues) or ("default",),
        check_lease(lease),
        check_patterns(task_names if allow_declared is None else allow_declared),
    )


def check_patterns(patterns: Any) -> tuple[str, ...]:
    """Checks names of tasks in which `*` matches any text. Raises InvalidInput."""
    is_list = isinstance(patterns, Collection) and not isinstance(patterns, str)
    examples = [str(pattern).replace("*", "_") for pattern in patterns] if is_list else patterns
    _names("allow_declared", "task", examples)
    return tuple(map(str, patterns))


def _selected_names(option: str, kind: str, names: object) -> tuple[str, ...]:
    """Checks the names to which a claim is limited; None, for no limit, gives an empty tuple."""
    if names is None:
        return ()
    if selected := _names(option, kind, names):
        return selected
    raise InvalidOption(
        f"{option}= is empty, so no task could be claimed: name a {kind}, or leave it out.",
        option=option,
    )


def _names(option: str, kind: str, names: object) -> tuple[str, ...]:
    if isinstance(names, str) or not isinstance(names, Collection) or len(names) > NAMES_MAX:
        raise InvalidOption(
            f"{option}={names!r:.60} is not a list of up to {NAMES_MAX} names.", option=option
        )
    return tuple(dict.fromkeys(check_name(kind, name) for name in names))


def free_plan_results(shard: int) -> Call[bool]:
    """Frees a page of the results of deleted plans. The result is whether more are left."""
    return Call("plans/free_results", shard, (PLAN_ITEM_KEPT_S,), bool)
