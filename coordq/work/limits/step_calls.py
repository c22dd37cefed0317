"""Script calls that apply limits to steps.

A waiting step has a *ticket*, which keeps its position in line, and a running step has a *permit*.
See lua/limits/lib/step_limits.lua for the protocol.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from pydantic_core import to_json

from coordq.engine.call import Call
from coordq.errors import InvalidInput
from coordq.work.limits.calls import LimitWait, read_limit_view
from coordq.work.limits.model import LIMITS_SHARD

PARK_PAGE: Final = 25
"""The maximum number of waiting steps in one call of `park_steps`."""


class StepNeed(NamedTuple):
    """The quota units and concurrency permit that a step's attempt needs from one limiter.

    Each attempt also counts as one start against the limiter's rate.
    """

    limiter: str
    units: float | None
    """The quota units to take, or None if the step's task has already reserved them."""
    needs_permit: bool = True
    is_of_holder: bool = False
    """Whether this limiter has already admitted the step's task or an enclosing step."""
    is_reserved: bool = False
    """Whether the step's task has reserved its own declared cost from this limiter."""


@dataclass(slots=True)
class StepRequest:
    """A request for the permit to start one attempt of a step."""

    ticket: str
    permit: str
    key: str
    cost: float
    queue: str
    priority: int
    fence: int = 0
    needs: Sequence[StepNeed] = ()
    holders: Sequence[str] = ()
    """The task and enclosing steps that keep their permits while this step waits."""


class StepWait(NamedTuple):
    """Why a step may not start yet."""

    limiter: str
    seconds: float
    """The estimated wait in seconds.

    It is an underestimate, possibly 0, if other steps or tasks have to finish first.
    """
    should_stay: bool
    """Whether the step should wait in the worker instead of suspending its task.

    Redis sets this if the step was once offered a permit but responded too late. A suspended task
    must be replayed before it can respond, so it could miss the next offer too.
    """


class Granted(NamedTuple):
    """The reply when a step may start."""

    is_exclusive: bool
    """Whether the step holds the only permit of a limit, and so was promised to run alone."""


class Pause(NamedTuple):
    """A pause of a limit, after a step has raised `RateLimited`."""

    limiter: str = ""
    seconds: float = 0.0


def start_step(request: StepRequest, process: str) -> Call[Granted | StepWait]:
    """Requests a step's permit. The call raises InvalidInput if the step can never start."""

    def read(reply: list[Any]) -> Granted | StepWait:
        match reply:
            case ["granted", is_exclusive]:
                return Granted(is_exclusive == 1)
            case ["wait", limiter, wait_ms, should_stay]:
                return StepWait(limiter, wait_ms / 1000, should_stay == 1)
            case ["too-large", limiter, quota]:
                raise _too_large(request, unquote(limiter), float(quota))
            case ["reserved", limiter]:
                raise _reserved_limit_error(request, unquote(limiter))
            case ["deadlock", limiter]:
                raise _deadlock(request, unquote(limiter))
        raise _only_for_tasks(request, unquote(reply[1]))

    # Send false instead of null, because JSON null is truthy in Lua.
    needs = [
        need._asdict() | {"units": need.units is not None and need.units} for need in request.needs
    ]
    fields = {
        "ticket": request.ticket,
        "permit": request.permit,
        "key": request.key,
        "cost": request.cost,
        "queue": request.queue,
        "priority": str(request.priority),
        "fence": str(request.fence),
        "process": process,
        "needs": needs,
        "holders": request.holders,
    }
    return Call("limits/start_step", LIMITS_SHARD, (to_json(fields),), read)


def _too_large(request: StepRequest, name: str, quota: float) -> InvalidInput:
    return InvalidInput(
        f"Step {request.key!r} can never start: it costs {request.cost:,.15g} units, and the whole "
        f"quota of the limit {name!r} is {quota:,.15g}. Make the call smaller, or raise the quota.",
        code="invalid-limit",
        field="cost",
        limit=name,
        quota=quota,
    )


def _reserved_limit_error(request: StepRequest, name: str) -> InvalidInput:
    return InvalidInput(
        f"Step {request.key!r} cannot use the cost that its task has taken from the limit "
        f"{name!r}. That quota refills, so units that are spent later would exceed it. Leave out "
        "the task's cost=, or name this limit only in the steps.",
        code="invalid-limit",
        field="limits",
        limit=name,
    )


def _deadlock(request: StepRequest, name: str) -> InvalidInput:
    return InvalidInput(
        f"Step {request.key!r} would wait forever: the holders of the limit {name!r} "
        "wait for a permit that its task or an enclosing step holds. Name both limits in the "
        "outer step, or nest them in the same order everywhere.",
        code="invalid-limit",
        field="limits",
        limit=name,
    )


def _only_for_tasks(request: StepRequest, name: str) -> InvalidInput:
    return InvalidInput(
        f"Step {request.key!r} cannot use the limit {name!r}, which orders or cancels whole tasks. "
        "Name it in the limits of the task, or give the step a limit without ordered= and "
        "on_conflict=.",
        code="invalid-limit",
        field="limits",
        limit=name,
    )


def end_step(request: StepRequest, spent: Mapping[str, float], pause: Pause) -> Call[None]:
    """Releases a step's permit.

    `spent` maps limiters to the actual cost, which replaces the units reserved at the start.
    """
    names = ("", request.permit, request.fence, request.queue)
    arguments = (*names, to_json(spent), pause.limiter, round(pause.seconds * 1000))
    return Call("limits/end_step", LIMITS_SHARD, arguments, lambda _: None)


def withdraw_step(request: StepRequest) -> Call[None]:
    """Withdraws the request of a step that will not start.

    The step gives up its place in line, or its permit if that has just been granted.
    """
    nothing = to_json({need.limiter: 0 for need in request.needs})
    arguments = (request.ticket, request.permit, request.fence, request.queue, nothing, "", 0)
    return Call("limits/end_step", LIMITS_SHARD, arguments, lambda _: None)


def park_steps(fence: int, tickets: Sequence[str]) -> Call[None]:
    """Asks Redis to make a task ready as soon as one of its waiting steps may start."""
    return Call("limits/park_steps", LIMITS_SHARD, (fence, *tickets), lambda _: None)


def poll_steps(process: str) -> Call[list[str]]:
    """Asks which of this process's waiting steps should request their permits again.

    The reply lists their tickets (the IDs of their requests). Redis removes the tickets that it
    returns.
    """
    return Call("limits/poll_steps", LIMITS_SHARD, (process,), list)


def get_waiting_steps(task_id: str) -> Call[dict[str, LimitWait]]:
    """Reads a sample of a task's waiting steps. The reply maps step keys to their waits."""

    def read(reply: list[list[Any]]) -> dict[str, LimitWait]:
        return {key: LimitWait(position, read_limit_view(view)) for key, position, *view in reply}

    return Call("limits/get_waiting_steps", LIMITS_SHARD, (task_id,), read)
