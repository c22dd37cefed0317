"""Tests that background work is started in one place, and stored JSON is parsed in one."""

from __future__ import annotations

import re
from pathlib import Path

PACKAGE = Path(__file__).parents[2] / "coordq"


def files_with(pattern: str) -> set[str]:
    return {
        str(path.relative_to(PACKAGE))
        for path in PACKAGE.rglob("*.py")
        if re.search(pattern, path.read_text())
    }


def test_only_background_tasks_starts_tasks_and_threads() -> None:
    """A task that is started elsewhere can fail unnoticed. A TaskGroup raises its tasks' errors."""
    starts = (
        r"(?<!group\.)\bcreate_task\b|\bensure_future\b|asyncio\.Task\(|\b(Thread|Timer)\("
        r"|\((threading\.)?Thread\):|\bstart_new_thread\b"
    )
    imports_no_coordq = {"engine/embedded/watchdog.py"}
    only_watches = {"work/replay/inspection/loop_watch.py"}
    awaits_at_once = {"base/subprocesses.py"}

    others = files_with(starts) - imports_no_coordq - only_watches - awaits_at_once
    assert others == {"base/background_tasks.py"}


def test_no_connection_or_id_relies_on_a_fork_hook() -> None:
    """Servers such as uWSGI run no hooks. Use `ProcessLocal`, which checks the pid."""
    wait_for_other_threads = {"base/features.py", "coordination/memory/stores/sqlite_store.py"}
    serve_forks_of_workers_and_tests = {
        "base/subprocesses.py",
        "integrations/django/database.py",
        "integrations/rq/worker/child_main.py",
        "testing/inline_hooks.py",
        "work/handlers/sending.py",
        "work/process/process_group.py",
        "work/worker/child/containment/forks.py",
        "work/worker/child/running/run_memory.py",
    }

    assert (
        files_with("register_at_fork") == wait_for_other_threads | serve_forks_of_workers_and_tests
    )


def test_only_read_json_parses_stored_json() -> None:
    """`json.loads` raises RecursionError, which no `except ValueError` catches."""
    read_nothing_stored = {
        "base/file_reader.py",
        "integrations/rq/requirements.py",
        "integrations/rq/worker/find_redis.py",
        "interfaces/cli/task_arguments.py",
        "interfaces/dashboard/fields.py",
        "work/worker/child/containment/isolated_main.py",
        "work/worker/child/containment/isolated_process.py",
        "work/process/logs.py",
        "work/values/type_codec.py",
        "work/values/payload.py",
    }

    assert files_with(r"\bjson\.loads?\b") - read_nothing_stored == {"base/json_fields.py"}
