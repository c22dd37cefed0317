"""Finds data that the handler reads outside steps, and that one of its steps then changes.

For example, a handler loads a chat's history, and a step adds the new question to it. A replay
loads the history with that question, so the steps that follow get other input than before.
"""

from __future__ import annotations

from collections import defaultdict

from coordq.testing.rehearsal.effects import caller_outside_steps
from coordq.testing.rehearsal.run import WatchedRun, current_run, is_inside
from coordq.work.replay.effects.call_stack import Place


class ReadCheck:
    """Compares what each run reads and writes. A *resource* is a URL or the name of a table."""

    def __init__(self) -> None:
        self._reads: dict[WatchedRun, dict[str, Place]] = defaultdict(dict)
        self._changed_by: dict[WatchedRun, dict[str, str]] = defaultdict(dict)
        """Maps each resource that was read, and then written, to the ID of the writing step."""

    def record_read(self, resource: str) -> None:
        """Records that the caller reads a resource."""
        run, stack = caller_outside_steps()
        if run and stack and not run.enclosing_id:
            self._reads[run].setdefault(resource, run.place_of(stack))

    def record_write(self, resource: str) -> None:
        """Records that the caller changes a resource."""
        if (run := current_run()) and run.enclosing_id and resource in self._reads[run]:
            self._changed_by[run].setdefault(resource, run.enclosing_id)

    def record_finished_step(self, run: WatchedRun, step_id: str) -> None:
        """Reports the reads that would differ after a crash in this step."""
        for resource, writer_id in self._changed_by[run].copy().items():
            if not is_inside(writer_id, step_id) and not is_inside(step_id, writer_id):
                problem = "A later step changes that data, so a replay reads something else"
                message = f"reads data outside a step. {problem}. Move the call into ctx.step."
                run.report("replay", self._reads[run][resource], message)
