"""Every pair of features works together, or is refused at once.

`factors.py` has the table, `oracle.py` what must be true, and `runner.py` runs the rows of one
worker. Set PAIRS_SEED to a number for other rows, and PAIRS_CASES to names such as "case7,case9"
to run only these.

A failure names its seed and its case. The rows of one worker are an integration test, and all rows
are long tests. A new option has to be added to `factors.py`, or left out there with a reason.
"""

from __future__ import annotations

import dataclasses
import inspect
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest

from coordq import Agent
from coordq.work.handlers import default_client
from coordq.work.tasks.options.table import NAMES
from coordq.work.tasks.options.typed import EnqueueOptionsDict
from coordq.work.worker.settings import WorkerSettings
from tests.work.pairs import factors
from tests.work.pairs.covering_array import (
    Pattern,
    Row,
    allowed_pairs,
    cover,
    matches,
    pairs_in,
    rows_of,
)
from tests.work.pairs.factors import (
    FACTORS,
    FORBIDDEN,
    IMPOSSIBLE,
    MASKING,
    REFUSED,
    VARIED,
    WORKERS,
    Case,
)
from tests.work.pairs.runner import Runner

pytestmark = pytest.mark.integration

SEED = int(os.environ.get("PAIRS_SEED", "1"))
WORKER_ROWS = cover(WORKERS, seed=SEED)
USUAL = {factor: values[0] for factor, values in FACTORS.items()}
SLOW: list[Pattern] = [
    {"way": factors.SERVER_WAYS},
    {"handler": ("async isolated", "sync isolated")},
    {"ending": (*factors.CRASHES, "hangs", "times out", "passes its total timeout")},
]

RunCases = Callable[[list[Case]], None]


@cache
def all_cases() -> list[Case]:
    rows = cover(
        FACTORS, seed=SEED, bases=WORKER_ROWS, forbidden=FORBIDDEN, masking=MASKING, varied=VARIED
    )
    return [Case(f"case{number}", row) for number, row in enumerate(rows)]


def worker_of(case: Case) -> Row:
    return {factor: case[factor] for factor in WORKERS}


@pytest.fixture
def run_cases(url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunCases]:
    """Runs cases that have the same worker, and fails with all complaints."""

    def run(cases: list[Case]) -> None:
        if chosen := os.environ.get("PAIRS_CASES"):
            cases = [case for case in cases if case.name in chosen.split(",")]
        if not cases:
            pytest.skip("no case has this worker")
        worker = worker_of(cases[0])
        sharded_url = f"{url}&shards={worker['shards']}"
        monkeypatch.setenv("COORDQ_URL", sharded_url)  # for `delay`
        monkeypatch.setenv("COORDQ_BLOB_URL", str(tmp_path / "blobs"))
        with ExitStack() as cleanup:
            complaints = Runner(worker, sharded_url, tmp_path, cleanup).run(cases)
        if complaints:
            pytest.fail("\n".join([f"Seed {SEED}, worker {worker}", *complaints]), pytrace=False)

    default_client.forget_clients()
    yield run
    default_client.forget_clients()


def test_each_task_option_is_in_the_table_or_left_out_for_a_reason() -> None:
    """A new option has to meet all the others."""
    parameters = inspect.signature(Agent.task).parameters.values()
    of_decorator = {one.name for one in parameters if one.kind is one.KEYWORD_ONLY}
    left_out = {name for names in factors.TASK_OPTIONS_LEFT_OUT.values() for name in names}

    options = {*NAMES, *EnqueueOptionsDict.__annotations__, *of_decorator}
    assert options == {*factors.TASK_OPTIONS, *left_out}


def test_each_worker_option_is_in_the_table_or_left_out_for_a_reason() -> None:
    """A new option has to meet all the others."""
    left_out = {name for names in factors.WORKER_OPTIONS_LEFT_OUT.values() for name in names}

    options = {field.name for field in dataclasses.fields(WorkerSettings)}
    assert options == {*factors.WORKER_OPTIONS, *left_out}


@pytest.mark.long
def test_the_rows_contain_every_allowed_pair() -> None:
    """A mistake in the generator would leave pairs untried, and nothing else would show it."""
    rows = [case.row for case in all_cases()]

    assert set().union(*map(pairs_in, rows)) == set(allowed_pairs(FACTORS, FORBIDDEN))
    assert not any(matches(pattern, row) for pattern in FORBIDDEN for row in rows)
    assert all(worker_of(case) in WORKER_ROWS for case in all_cases())


@pytest.mark.long
def test_some_pairs_work_together(run_cases: RunCases) -> None:
    """The short form has the rows of one recycling worker, without those that take seconds."""
    worker = next(row for row in WORKER_ROWS if row["max_tasks"] and not row["burst"])
    cases = [case for case in all_cases() if worker_of(case) == worker]
    run_cases([case for case in cases if not any(matches(one, case.row) for one in SLOW)])


@pytest.mark.long
@pytest.mark.parametrize("worker", range(len(WORKER_ROWS)))
def test_all_pairs_work_together(run_cases: RunCases, worker: int) -> None:
    """Most faults have been in two features that each work alone."""
    run_cases([case for case in all_cases() if worker_of(case) == WORKER_ROWS[worker]])


@pytest.mark.long
@pytest.mark.parametrize("shards", WORKERS["shards"])
def test_features_that_cannot_work_together_are_refused(run_cases: RunCases, shards: int) -> None:
    """Otherwise one of them would be dropped silently."""
    rows = [USUAL | row for _, pattern in REFUSED for row in rows_of(pattern)]
    possible = [row for row in rows if not any(matches(one, row) for one in IMPOSSIBLE)]
    cases = [Case(f"refused{number}", row) for number, row in enumerate(possible)]
    run_cases([case for case in cases if case["shards"] == shards])
