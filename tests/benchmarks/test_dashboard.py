"""The benchmark of the dashboard runs."""

from __future__ import annotations

from argparse import Namespace

import pytest


@pytest.mark.long
def test_the_benchmark_opens_every_page() -> None:
    """In a small form; the times are not judged here. A page that shows an error fails it."""
    pytest.importorskip("starlette")
    from coordq.interfaces.dashboard.pages import PAGES
    from dashboard import benchmark

    sizes = Namespace(tasks=3000, queues=30, workers=10, dead_letters=150)

    report, figures = benchmark.run(Namespace(**vars(sizes), rounds=1, tabs=20, seconds=2))

    measured = {line.split()[1].partition("?")[0] for line in report.splitlines() if "| /" in line}
    assert measured == {page.path for page in PAGES}
    assert "3,000 ready tasks, 30 queues, 10 workers, 150 dead letters" in report
    assert {one.name: one.value for one in figures}["longest tasks/list_tasks, ms"] > 0
