"""The check of `coordq doctor` for the list of judges."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from coordq.base import settings
from coordq.interfaces.cli.doctor.finding import DoctorFinding, Grade, finding

if TYPE_CHECKING:
    from coordq._sync.client import Client


def check_judges(client: Client) -> Iterator[DoctorFinding]:
    """Whether COORDQ_JUDGES_FILE has a list that is long enough, from the known operator."""
    if (file := settings.get("JUDGES_FILE")) is None:
        return
    from coordq.coordination.verdicts.judges.files import read_judge_list

    judges = client.judges.list(read_judge_list(file).group)
    admitted, needed = len(judges.active), 3 * judges.faults + 1
    grade: Grade = "ok"
    message = f"version {judges.version} of the list: {admitted} admitted, {needed} needed"
    if admitted < needed:
        grade, message = "bad", f"{message}. Run: coordq judges admit"
    elif settings.get("OPERATOR_PUBLIC_KEY") is None:
        grade = "warn"
        message += ". Whoever can write the file chooses the judges: set COORDQ_OPERATOR_PUBLIC_KEY"
    yield finding("judges", grade, message, admitted=admitted, needed=needed)
