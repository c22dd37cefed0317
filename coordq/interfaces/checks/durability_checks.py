"""Checks what a failover of Redis could lose, and which writes Redis has lost."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from coordq.interfaces.checks.finding import CheckFinding, Grade, finding

if TYPE_CHECKING:
    from coordq.engine.durability import DurabilityStatus
    from coordq.interfaces.checks.inspection import Inspection


def check_durability(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks the durability setting, unless Redis has no replicas and durability is not wanted."""
    from coordq.engine._sync.durability_setting import read_status

    client = inspection.client
    status = read_status(client.engine)
    is_in_url = client.engine.address.wants_durability
    if not (status.is_on or status.replicas or is_in_url):
        return
    grade, message = describe_durability(status)
    if is_in_url and not status.is_on:
        is_unset = client.engine.durability.stored is None
        if is_unset and (status.replicas or 0) > 1:
            message = "off until the first worker or application with this URL turns it on"
        else:
            grade = "warn"
            message = f"the URL requests durability, but it is {message}"
    found = finding("durability", grade, message, on=status.is_on, replicas=status.replicas)
    yield found.with_title("No replica of Redis confirms calls") if grade == "bad" else found


def describe_durability(status: DurabilityStatus) -> tuple[Grade, str]:
    """Returns a grade and a message for the durability setting, given the number of replicas."""
    replicas = status.replicas
    if not status.is_on:
        preparation = "" if replicas and replicas > 1 else "give each primary two replicas, and "
        return "info", (
            f"off: a failover can lose the last writes. To prevent that, {preparation}run "
            "`coordq durability on`"
        )
    if not replicas:
        problem = "Redis does not list its replicas" if replicas is None else "no replica keeps up"
        return "bad", f"on, but {problem}, so calls fail. Fix that, or run `coordq durability off`"
    if replicas == 1:
        return "warn", (
            "on, but a primary has only one replica. When either of them fails, calls fail until "
            "it is back. Add a second replica"
        )
    return "ok", f"on: calls return when {replicas} replicas have confirmed them"


def check_data_losses(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports the occasions on which Redis lost data, or may have.

    - A confirmed loss within the last day is a warning. It is not graded `bad`, because an operator
      can do nothing to clear the finding.
    - An older loss is only `info`.
    - An unconfirmed loss is only `info` too. Every routine Redis restart counts as an unconfirmed
      loss, and a restart should not fail `doctor --strict`.
    """
    from coordq.engine.data_loss import ADVICE

    client = inspection.client
    for loss in client.fleet.data_losses():
        grade: Grade = "warn" if loss.certain and loss.is_recent else "info"
        found = finding("data-loss", grade, f"{loss}. {ADVICE}", **loss.to_json())
        found = found.with_title("Data loss" if loss.certain else "Possible data loss")
        yield found.with_link("See the tasks", "/tasks") if loss.is_recent else found
