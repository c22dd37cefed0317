"""Finds out when nothing is left to do, for a worker that exits then (`--burst`).

In each round every child is asked, and answers once it holds nothing and a claim on every shard has
found nothing. One round is not enough: a child that answered early may since have claimed a task
that was made by a child that answered late. Two rounds without a start in between are.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from coordq.work.worker.child_process import ChildPhase, ChildProcess


class Burst:
    """The rounds of one worker."""

    def __init__(self, *, done: Callable[[], None]) -> None:
        self._done = done
        self._round = 0
        self._answers: dict[str, int] = {}
        self._last_answers: dict[str, int] | None = None

    def restart(self, children: Sequence[ChildProcess]) -> None:
        """Start anew with all children that serve, because children came or went."""
        self._last_answers = None
        self._ask(children)

    def on_idle(
        self, child: ChildProcess, number: int, started: int, children: Sequence[ChildProcess]
    ) -> None:
        """Note that a child is idle. number: the round; started: how many tasks it ever started."""
        if number != self._round:
            return
        self._answers[child.name] = started
        if any(one.phase is ChildPhase.STARTING for one in children):
            return
        if any(one.name not in self._answers for one in children):
            return
        if self._last_answers == self._answers:
            self._done()
            return
        self._last_answers = self._answers
        self._ask(children)

    def _ask(self, children: Sequence[ChildProcess]) -> None:
        self._round += 1
        self._answers = {}
        for child in children:
            if child.phase is ChildPhase.SERVING:
                child.send({"do": "check", "round": self._round})
