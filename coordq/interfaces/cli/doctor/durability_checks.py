"""Checks what a failover of Redis could lose."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from coordq.interfaces.cli.doctor.finding import DoctorFinding, Grade, finding

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.engine.durability import DurabilityStatus


def check_durability(client: Client) -> Iterator[DoctorFinding]:
    """Checks the setting, unless this is a single server on which nobody has asked for it."""
    from coordq.engine._sync.durability_setting import read_status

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
            message = f"the URL asks for it, but it is {message}"
    yield finding("durability", grade, message, on=status.is_on, replicas=status.replicas)


def describe_durability(status: DurabilityStatus) -> tuple[Grade, str]:
    """Returns what the setting means with these replicas, and what to do."""
    replicas = status.replicas
    if not status.is_on:
        preparation = "" if replicas and replicas > 1 else "give each primary two replicas, and "
        return "info", (
            f"off: a failover can lose the last writes. To prevent that, {preparation}run: "
            "coordq durability on"
        )
    if not replicas:
        problem = "Redis does not list its replicas" if replicas is None else "no replica keeps up"
        return "bad", f"on, but {problem}, so calls fail. Mend that, or run: coordq durability off"
    if replicas == 1:
        return "warn", (
            "on, but a primary has only one replica. When either of them fails, calls fail until "
            "it is back. Add a second replica"
        )
    return "ok", f"on: calls return when {replicas} replicas have confirmed them"
