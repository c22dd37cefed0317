from pathlib import Path

from coordq.testing import rehearse

TICKETS = Path(__file__).with_name("tickets.py")


def test_the_task_survives_a_crash() -> None:
    question = {"question": "Where is my order?"}

    report = rehearse(TICKETS, "durable", question, approve=lambda request: request.key == "send")

    assert report.ok, report
    assert report.result == "We are looking into: Where is my order?"
