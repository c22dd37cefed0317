"""The tests of rq 2 run against our worker. Each major has a file, so they run side by side."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integrations.rq.rq_suite.runner import RQSuite
from tests.servers import Server

pytestmark = [pytest.mark.alone, pytest.mark.long]


@pytest.mark.timeout(900)
def test_the_tests_of_rq_2_pass(rq_server: Server, tmp_path: Path) -> None:
    """The counts show that the tests were found, and that their jobs came from coordq."""
    suite = RQSuite(2, rq_server, tmp_path)

    passed = suite.check("tests")

    assert passed >= 120
    assert len(set(suite.claims())) >= 50


def test_the_tests_of_rq_2_find_a_planted_bug(rq_server: Server, tmp_path: Path) -> None:
    """They would pass with RQ's own worker too, so this shows that ours is the one they test."""
    run = RQSuite(2, rq_server, tmp_path).run("tests/test_worker.py", "-k", "round_robin", bug=True)

    assert "test_dequeue_round_robin" in run.failed
