"""The hook through which `coordq rehearse` learns what a replay would skip and restore."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from coordq.work.replay.steps.steps import StepCall


class ReplayObserver(Protocol):
    """Watches the runs of this process."""

    def on_step_stored(self, step: StepCall) -> None:
        """Called when the outcome of a step, or a record of a section, is about to be stored."""

    def on_value_stored(self, value: object, owner: object = None, key: object = None) -> None:
        """Called when an adapter stores a value, which is the member `key` of `owner` if given."""


observers: Final[list[ReplayObserver]] = []
"""Empty in a worker. Only the process of a rehearsal adds an observer."""
