"""The benchmarks of elections and stores run, and their checks find what they are for."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from benchmarks.coordination.consensus import consensus, count_lost
from benchmarks.coordination.elections import ElectionRun, ObservedTerm, count_overlaps, elections
from benchmarks.coordination.store_faults import FAULTS, start_store
from benchmarks.report import GOALS
from tests.coordination.consensus.stores import require_etcd
from tests.forms import FULL
from tests.waiting import wait_until

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("epoch", "start", "overlaps"), [(6, 2.0, 0), (6, 1.9, 1), (5, 3.0, 1), (4, 3.0, 1)]
)
def test_overlaps_are_counted(epoch: int, start: float, overlaps: int) -> None:
    """A term that begins early counts, and so does an epoch that repeats or goes back."""
    terms = [ObservedTerm(0, 5, 1.0, 2.0), ObservedTerm(1, epoch, start, 4.0)]

    assert count_overlaps(terms) == overlaps


def test_lost_increments_are_counted() -> None:
    """A gap is none: that write was not acknowledged."""
    assert [count_lost(counts, 3) for counts in ([1, 3], [1, 2, 2], [3, 4])] == [0, 1, 1]


def test_a_leader_that_ignores_its_lease_is_caught() -> None:
    """The planted bug acts on after it was frozen and replaced."""
    require_etcd()
    with start_store() as cluster, ExitStack() as stack:
        run = ElectionRun(cluster, stack, ignores_lease=True)
        run.run_round("stop", None)

        wait_until(lambda: run.figures()["overlapping epochs"], what="an overlap is found")


def test_elections_print_a_figure_for_each_goal() -> None:
    """No epochs overlap, however busy the machine is."""
    require_etcd()
    more = (("stop", "cut"), ("cut", "kill")) if FULL else ()
    figures = elections((("cut", None), ("kill", "stop"), *more))

    assert {name for name in GOALS if name.startswith("elections")} <= set(figures)
    assert [value for name, value in figures.items() if "overlapping" in name] == [0]


def test_the_benchmark_of_etcd_prints_a_figure_for_each_goal() -> None:
    """No write is lost."""
    require_etcd()
    figures = consensus(calls=3, faults=FAULTS if FULL else ["cut"], fault_s=0)

    assert {name for name in GOALS if name.startswith("consensus")} <= set(figures)
    assert [value for name, value in figures.items() if "lost" in name] == [0]
