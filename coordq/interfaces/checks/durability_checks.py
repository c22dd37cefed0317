"""Checks what a failover of Redis could lose, and which writes Redis has lost."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final

from coordq.engine.durability import DurabilityStatus, Mode
from coordq.interfaces.checks.finding import CheckFinding, Grade, finding

if TYPE_CHECKING:
    from coordq.interfaces.checks.inspection import Inspection

_RISK: Final = "a failover can lose the last writes"


def check_durability(inspection: Inspection) -> Iterator[CheckFinding]:
    """Checks the durability setting, unless there is neither a replica nor a wish for one."""
    from coordq.engine._sync.durability_setting import read_status

    client = inspection.client
    status = read_status(client.engine)
    is_in_url = client.engine.address.wants_durability
    is_strict = status.mode is Mode.REPLICAS
    if status.replicas == 0 and not (is_strict or is_in_url or status.is_paused):
        return
    grade, message = describe_durability(status)
    if is_in_url and not is_strict:
        if status.mode is Mode.AUTO and (status.replicas or 0) > 1:
            grade = "info"
            message = "auto until the first worker or application with this URL turns it on"
        else:
            grade = "warn"
            message = f"the URL requests durability, but it is {message}"
    found = finding("durability", grade, message, on=is_strict, **durability_facts(status))
    yield found.with_title("No replica of Redis confirms calls") if grade == "bad" else found


def durability_facts(status: DurabilityStatus) -> dict[str, Any]:
    """Returns the durability setting and the numbers of replicas, for output as JSON."""
    return {"durability": status.mode.value, "replicas": status.replicas, "awaited": status.awaited}


def describe_durability(status: DurabilityStatus) -> tuple[Grade, str]:
    """Returns a grade and a message for the durability setting, given the number of replicas."""
    replicas = status.replicas
    if status.mode is Mode.AUTO:
        return _describe_default(status)
    if status.mode is Mode.OFF:
        return "info", f"off: {_RISK}. Run `coordq durability auto` or `coordq durability on`"
    if not replicas:
        problem = "Redis does not list its replicas" if replicas is None else "no replica keeps up"
        return "bad", f"on, but {problem}, so calls fail. Fix that, or run `coordq durability off`"
    if replicas == 1:
        return "warn", (
            "on, but a primary has only one replica. When either of them fails, calls fail until "
            "it is back. Add a second replica"
        )
    return "ok", f"on: calls return when {replicas} replicas have confirmed them"


def _describe_default(status: DurabilityStatus) -> tuple[Grade, str]:
    if status.replicas is None:
        return "info", (
            "auto, but Redis does not list its replicas to scripts (INFO), so calls do not wait "
            f"for them. If it has replicas, {_RISK}"
        )
    if status.is_paused and not status.awaited:
        return "warn", (
            "auto, but a primary has lost its replicas. Calls pause for up to a minute, and then "
            "continue without them"
        )
    if not status.replicas:
        return "info", "auto: a primary has no replica that keeps up, so its calls do not wait"
    if not status.can_wait:
        return "warn", f"auto, but Redis does not allow WAIT, so {_RISK}. Allow that command"
    if not status.awaited:
        return "warn", (
            "auto, but a primary's replicas are too far away or have lagged, so its calls do not "
            f"wait and {_RISK}. Add a near replica, or run `coordq durability on` to wait anyway"
        )
    replicas = "1 replica has" if status.awaited == 1 else f"{status.awaited} replicas have"
    message = f"auto: calls return when {replicas} confirmed them"
    if status.awaited < status.replicas:
        message += ". They do not wait for replicas that are far away or have lagged"
    return "ok", message


def check_data_losses(inspection: Inspection) -> Iterator[CheckFinding]:
    """Reports the occasions on which Redis lost data, or may have.

    - A confirmed loss within the last day is a warning. It is not graded `bad`, because an operator
      can do nothing to clear the finding.
    - An older loss is only `info`.
    - An unconfirmed loss is only `info` too. Every routine Redis restart counts as an unconfirmed
      loss, and a restart should not fail `doctor --strict`.
    """
    from coordq.engine.data_loss import ADVICE

    for loss in inspection.client.fleet.data_losses():
        grade: Grade = "warn" if loss.certain and loss.is_recent else "info"
        found = finding("data-loss", grade, f"{loss}. {ADVICE}", **loss.to_json())
        found = found.with_title("Data loss" if loss.certain else "Possible data loss")
        yield found.with_link("See the tasks", "/tasks") if loss.is_recent else found
