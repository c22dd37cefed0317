"""The claim held by an outside agent, and validation of claim options and results.

All state is in the claim's token and in Redis, so each operation on a claim may come from a
different process.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

from coordq.base.names import check_name, invalid_name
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
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.options.values import to_seconds
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.values.payload import dump_args

PLAN_ITEMS_QUEUE: Final = "plan-items"
"""The queue whose tasks represent claimed plan items. No worker serves it."""
LEASE_MIN_MS: Final = 100
LEASE_MAX_MS: Final = 12 * 3_600_000

NAMES_MAX: Final = 100
"""The maximum number of queues, task names or capabilities in a claim request."""


def check_lease(lease: object) -> int:
    """Returns a lease in milliseconds. Raises InvalidOption (invalid-time)."""
    lease_ms = round(to_seconds("lease", lease) * 1000)
    if not LEASE_MIN_MS <= lease_ms <= LEASE_MAX_MS:
        raise invalid_time("lease", f"lease={lease!r}: give from 0.1 seconds to 12 hours.")
    return lease_ms


@dataclass(frozen=True, slots=True)
class HeldClaim:
    """A claim held by an outside agent."""

    claim: Claim
    claimant: str
    lease_ms: int

    @property
    def token(self) -> str:
        """A shell-safe string that identifies the claim and includes its lease duration."""
        return f"{self.claim.id}.{self.claim.fence}.{self.lease_ms}"


def dump_result(claim: Claim, result: Any) -> bytes:
    """Serializes a result to JSON with the same rules as task arguments.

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
    """Validates claim options and builds a Claimant. Raises InvalidInput or InvalidOption."""
    check_name("claimant", name)
    # Reject ":". Redis stores a claim's holder as `<name>:<nonce>`, so a colon in the name would be
    # ambiguous.
    if ":" in name:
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
    """Validates task name patterns, in which `*` is a wildcard. Raises InvalidInput."""
    is_list = isinstance(patterns, Collection) and not isinstance(patterns, str)
    examples = [str(pattern).replace("*", "_") for pattern in patterns] if is_list else patterns
    _names("allow_declared", "task", examples)
    return tuple(map(str, patterns))


def _selected_names(option: str, kind: str, names: object) -> tuple[str, ...]:
    """Validates a filter of task or queue names. None means no filter and returns ()."""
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
