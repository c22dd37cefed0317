"""Only a few named modules may look inside the interpreter, where each release differs."""

from __future__ import annotations

import ast
import re
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[2] / "coordq"

INSPECTION = re.compile(
    r"""
    # the frames of running code
    _getframe | currentframe | _current_frames | _current_exceptions | walk_stack | extract_stack
    | f_back | f_locals | (cr|ag|gi)_(frame|await|yieldfrom)
    # the garbage collector's view of the heap
    | get_objects | get_referents | get_referrers
    # private parts of asyncio
    | _fut_waiter | _must_cancel | _on_completed_fut | _parent_task | _timeout_handler?
    | _make_self_pipe | _close_self_pipe
    """,
    re.VERBOSE,
)
FORBIDDEN = re.compile(r"settrace(_all_threads)?|setprofile|addaudithook|co_code|get_instructions")

ALLOWED = {
    "work/replay/inspection/asyncio_tasks.py": "what a handler's tasks are waiting for",
    "work/replay/inspection/threads.py": "the same for the threads of a sync handler",
    "work/replay/inspection/held_resources.py": "the `with` blocks around a wait",
    "work/handlers/agent.py": "the local names that the type hints of a nested handler use",
    "work/worker/preload/inherited.py": "the connections and event loops that a fork has inherited",
    "base/subprocesses.py": "whether `subprocess.run` is starting a process, and will end it",
    "integrations/agent_core/lifetimes.py": "the objects that outlive a task",
    "integrations/agent_core/provider_errors.py": "the request whose key an error may repeat",
    "__init__.py": "the caller of `dir(coordq)`",
    "work/replay/effects/call_stack.py": "the line of the application that has an effect",
    "testing/rehearsal/references.py": "the variables that a line of the application uses",
    "testing/rehearsal/state.py": "the line that `sys.monitoring` reports",
}


def modules_using(names: re.Pattern[str]) -> set[str]:
    """Returns the modules that use one of the names as an attribute, an import or a string."""
    found = set()
    for path in PACKAGE.rglob("*.py"):
        module = path.relative_to(PACKAGE).as_posix()
        source = path.read_text()
        # The RQ integration adapts code that others wrote, and has rules of its own.
        if module.startswith("integrations/rq/") or not names.search(source):
            continue
        for node in ast.walk(ast.parse(source)):
            used = (getattr(node, field, None) for field in ("attr", "name", "value"))
            if any(isinstance(name, str) and names.fullmatch(name) for name in used):
                found.add(module)
    return found


def test_frames_and_private_parts_of_asyncio_are_read_in_few_modules() -> None:
    """A maintainer who tries a new Python release has to know where to look."""
    assert modules_using(INSPECTION) == ALLOWED.keys()


def test_no_module_reads_bytecode_or_installs_a_hook() -> None:
    """An audit hook or a trace function slows down all of the user's code."""
    calls_greenlet_settrace = {"engine/sync_loop_runner.py"}  # which sees only switches
    notes_written_files = {"work/replay/files/written_files.py"}  # only once a step runs
    runs_only_in_a_rehearsal = {"testing/rehearsal/watcher.py", "testing/rehearsal/state.py"}
    expected = calls_greenlet_settrace | notes_written_files | runs_only_in_a_rehearsal
    assert modules_using(FORBIDDEN) == expected
