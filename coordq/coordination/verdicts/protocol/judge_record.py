"""How each judge has behaved, and the choice of the next judges. Safety depends on neither."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import sha256
from typing import ClassVar, Final

from coordq.base.confidence_interval import wilson_interval
from coordq.base.json_fields import JSONFields
from coordq.base.number_validation import whole
from coordq.coordination.verdicts.protocol.judge_list import FAULTS_MAX, JudgeList
from coordq.errors import Refused

_RETRY_ONE_IN: Final = 16


@dataclass(frozen=True, slots=True)
class JudgeRecord(JSONFields):
    """Counts of decisions, as requesters saw them. Only an equivocation is proof of a fault."""

    JSON_PROPERTIES: ClassVar = ("agreement", "agreement_interval")

    signed: int = 0
    """It voted before the decision ended."""
    missed: int = 0
    """Nothing valid came from it."""
    late: int = 0
    """It was first heard after the end. That is normal: a decision waits only for a quorum."""
    bad_signatures: int = 0
    """It sent something forged or malformed."""
    equivocations: int = 0
    agreed: int = 0
    """It gave or accepted the answer that was decided."""
    disagreed: int = 0
    """It gave another answer, or rejected the decided one."""
    failed_proposals: int = 0
    """Its view as the primary failed, and a later view decided."""

    @property
    def agreement(self) -> float | None:
        """The share of its opinions that matched the verdict; None before the first."""
        opinions = self.agreed + self.disagreed
        return self.agreed / opinions if opinions else None

    @property
    def agreement_interval(self) -> tuple[float, float]:
        """The bounds of `agreement` with a confidence of 95 %."""
        return wilson_interval(self.agreed, self.agreed + self.disagreed)


def choose_judges(
    judge_list: JudgeList,
    records: Mapping[str, JudgeRecord],
    *,
    request_id: str,
    faults: int | None = None,
) -> tuple[str, ...]:
    """Returns 3 * faults + 1 names, in the order in which they are to be the primary.

    Judges that seldom miss, forge or equivocate are preferred; equal ones take turns by the hash of
    `request_id`. One request in 16 chooses without the records, so that a judge can improve its
    record. Failed proposals only move a judge back in the order, and dissent is ignored.

    Raises:
        InvalidOption: `faults` is less than that of the list, which is the default, or too large.
        Refused: The list has too few active judges (`too-few-judges`).
    """
    faults = judge_list.faults if faults is None else faults
    needed = 3 * whole("faults", faults, judge_list.faults, FAULTS_MAX) + 1
    known = {judge.name: records.get(judge.name, JudgeRecord()) for judge in judge_list.active}
    if len(known) < needed:
        raise Refused(
            f"The group {judge_list.group!r} has {len(known)} judges, and faults={faults} needs "
            f"{needed}. Admit more with `coordq judges admit`.",
            code="too-few-judges",
        )
    names = sorted(known, key=lambda name: sha256(f"{request_id} {name}".encode()).digest())
    uses_records = sha256(request_id.encode()).digest()[0] % _RETRY_ONE_IN != 0
    if uses_records:
        names.sort(key=lambda name: _failure_tenths(known[name], proposal_weight=0))
    # A judge is the first primary in one of `needed` decisions, so each failure weighs that much.
    chosen = names[:needed]
    chosen.sort(key=lambda name: _failure_tenths(known[name], proposal_weight=needed))
    return tuple(chosen)


def _failure_tenths(record: JudgeRecord, *, proposal_weight: int) -> int:
    """Failures for each decision, in whole tenths, so that small differences rank nobody."""
    failures = record.missed + record.bad_signatures + record.equivocations
    failures += proposal_weight * record.failed_proposals
    return 10 * failures // max(1, record.signed + record.missed + record.late)
