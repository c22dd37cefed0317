"""The check for writes that Redis has lost."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from coordq.interfaces.cli.doctor.finding import DoctorFinding, Grade, finding

if TYPE_CHECKING:
    from coordq._sync.client import Client


def check_data_losses(client: Client) -> Iterator[DoctorFinding]:
    """Warns of a certain loss for a day, and only lists the others.

    An operator cannot clear a report, so none is graded as bad. Each routine restart is a possible
    loss, which must not stop the deploys that run `doctor --strict`.
    """
    from coordq.engine.data_loss import ADVICE

    for loss in client.fleet.data_losses():
        grade: Grade = "warn" if loss.certain and loss.is_recent else "info"
        yield finding("data-loss", grade, f"{loss}. {ADVICE}", **loss.to_json())
