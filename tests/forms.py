"""The short and the long form of the suites. `FULL_SUITES=1` chooses the long one.

The short form has to keep `.ci/run` below half an hour on two cores; `scripts/test-full` runs the
long one. A test makes its short form smaller with `by_form`: fewer examples, seeds or states. Where
there are many tests that each start processes, the short form takes a part of them: see `ONE_OF`.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable
from typing import TypeVar

T = TypeVar("T")

FULL = bool(os.environ.get("FULL_SUITES"))

ONE_OF = {
    # Nearly each of these starts a worker, a supervisor or voters: seconds of processor time.
    "tests/chaos/test_engines_cluster.py": 2,
    "tests/chaos/test_engines_sentinel.py": 2,
    "tests/chaos/test_engines_single.py": 2,
    "tests/chaos/test_run_chaos.py": 2,
    "tests/conformance/test_listeners.py": 2,
    "tests/consensus/operations/test_store_commands.py": 3,
    "tests/consensus/fleet/test_stored_settings.py": 3,
    "tests/rq_worker/test_crashes.py": 2,
    "tests/rq_worker/test_worker.py": 2,
    "tests/runtime/executor/test_checkpoints.py": 2,
    "tests/runtime/executor/test_spawned_tasks.py": 2,
    "tests/runtime/executor/test_suspended_tasks.py": 3,
    "tests/runtime/listeners/test_mailboxes.py": 3,
    "tests/runtime/listeners/test_message_consumer.py": 3,
    "tests/runtime/listeners/test_several_workers.py": 3,
    "tests/runtime/spawner/test_spawner.py": 3,
    "tests/runtime/spawner/test_spawner_commands.py": 2,
    "tests/runtime/supervisor/test_supervisor.py": 3,
    "tests/runtime/supervisor/test_worker_monitor.py": 2,
    "tests/runtime/worker/test_agent_registration.py": 2,
    "tests/runtime/worker/test_redis_outages.py": 2,
    "tests/runtime/worker/test_shutdown.py": 2,
    "tests/runtime/worker/test_worker.py": 2,
    # Many cases of one test.
    "tests/benchmarks/test_overhead.py::test_each_strategy_is_measured": 3,
    "tests/work/audit/test_repair.py::test_a_dry_run_reports_and_changes_nothing": 4,
    "tests/work/consistency/test_queue_model.py::test_random_operations_agree_with_the_model": 4,
}
"""Files and tests of which the short form takes the first of every so many.

Their tests must not depend on each other. A run that chooses its tests, by a path or with `-k` or
`-m`, takes all that it chose.
"""


def by_form(*, short: T, long: T) -> T:
    """The value for the form that runs."""
    return long if FULL else short


def only_in_long_form(tests: Iterable[str]) -> set[str]:
    """Those of these ids of tests that the short form leaves out."""
    seen: Counter[str] = Counter()
    left_out = set()
    for test in tests:
        for group in ONE_OF.keys() & {test.partition("::")[0], test.partition("[")[0]}:
            if seen[group] % ONE_OF[group]:
                left_out.add(test)
            seen[group] += 1
    return left_out
