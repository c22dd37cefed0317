from coordq.testing import InlineRunner
from workers import reports, tickets


def test_classify() -> None:
    assert tickets.classify("My invoice is wrong") == "billing"


def test_daily_report(coordq_runner: InlineRunner) -> None:
    handle = coordq_runner.client.flows.run(reports.daily_report())

    assert handle.result() == {"summarize": {"billing": 2, "general": 1}}
