"""Finds out when nothing is left to do, for a worker that exits then (`--burst`).

In each round every child is asked, and answers once it holds nothing and a claim on every shard has
found nothing. One round is not enough: a child that answered early may since have claimed a task
that was made by a child that answered late. So the worker is done only after two rounds between
which no child has started a task.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from coordq.work.worker.child_process import ChildPhase, ChildProcess


class Burst:
    """Asks the children of one worker in rounds, and calls `done` when no work is left."""

    def __init__(self, *, done: Callable[[], None]) -> None:
        self._done = done
        self._round = 0
        self._answers: dict[str, int] = {}
        """How many tasks each child had started when it answered in this round, by its name."""
        self._last_answers: dict[str, int] | None = None

    def restart(self, children: Sequence[ChildProcess]) -> None:
        """Starts anew with all children that serve, because children came or went."""
        self._last_answers = None
        self._ask(children)

    def on_idle(
        self, child: ChildProcess, round_number: int, started: int, children: Sequence[ChildProcess]
    ) -> None:
        """Records that a child is idle, and ends the round if it was the last one to answer.

        Args:
            round_number: The round that the child answers.
            started: How many tasks the child has started in its life.
        """
        if round_number != self._round:
            return
        self._answers[child.name] = started
        if any(other.phase is ChildPhase.STARTING for other in children):
            return
        if any(other.name not in self._answers for other in children):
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
