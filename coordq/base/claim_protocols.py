"""The part of a claim that `base` and `engine` may know, as they cannot import its classes.

`ClaimLike` in `work/tasks/calls/claim.py` is the complete type. Import this module only under
`TYPE_CHECKING`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Protocol


class SpecLike(Protocol):
    """The fields of a `TaskSpec` that calls from a handler depend on."""

    @property
    def tenant(self) -> str: ...
    @property
    def flow(self) -> str: ...
    @property
    def headers(self) -> Mapping[str, str]: ...
    @property
    def message_chain(self) -> str: ...
    @property
    def job(self) -> str: ...
    @property
    def is_clean_up(self) -> bool: ...
    @property
    def plan_tasks(self) -> tuple[str, ...]: ...
    def job_id(self, task_id: str, /) -> str: ...
    def budget_owners(self, task_id: str, /) -> tuple[str, ...]: ...


class MessageLike(Protocol):
    """The fields of the bus's `Message` that calls from a listener depend on."""

    @property
    def channel(self) -> str: ...
    @property
    def correlation_id(self) -> str: ...
    @property
    def hops(self) -> int: ...
    @property
    def via(self) -> str: ...
    @property
    def repliers(self) -> str: ...
    @property
    def trace(self) -> str: ...
    @property
    def trace_headers(self) -> str: ...
    @property
    def clock(self) -> object: ...


class WorkspaceLike(Protocol):
    """The part of a task's `Workspace` that thread pools depend on."""

    def track_job[T](self, job: Callable[[], T], /) -> Callable[[], T]: ...


class CurrentClaim(Protocol):
    """The claim of a running task or listener, as found in `handler_state.current_claims`."""

    @property
    def id(self) -> str: ...
    @property
    def key(self) -> str: ...
    @property
    def name(self) -> str: ...
    @property
    def queue(self) -> str: ...
    @property
    def attempt(self) -> int: ...
    @property
    def spec(self) -> SpecLike: ...
    @property
    def message(self) -> MessageLike | None:
        """The message that a listener handles. None for a task."""

    @property
    def replier(self) -> str:
        """A listener's name in `Message.repliers`. Empty for a task."""
