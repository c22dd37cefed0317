"""Keeps judges' track records, and chooses the judges for a decision.

Wrong records or a poor choice of judges cannot lead to a wrong verdict.
"""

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
    """A judge's track record, as counted by workers.

    Only an equivocation, which is two contradictory signed votes, proves that a judge is faulty.
    """

    JSON_PROPERTIES: ClassVar = ("agreement", "agreement_interval")

    signed: int = 0
    """Decisions in which the judge voted in time."""
    missed: int = 0
    """The number of decisions in which the judge sent no valid message."""
    late: int = 0
    """The number of decisions that ended before the judge voted.

    This is normal, because a decision ends as soon as it has a quorum.
    """
    bad_signatures: int = 0
    """The number of decisions in which the judge sent a forged or malformed message."""
    equivocations: int = 0
    agreed: int = 0
    """The number of decisions in which the judge gave or accepted the winning answer."""
    disagreed: int = 0
    """The number of decisions in which the judge gave another answer or rejected the winner."""
    failed_proposals: int = 0
    """The number of decisions that succeeded only after this judge's turn to propose had failed."""

    @property
    def agreement(self) -> float | None:
        """The fraction of the judge's votes that matched the verdict, or None if it has none."""
        opinions = self.agreed + self.disagreed
        return self.agreed / opinions if opinions else None

    @property
    def agreement_interval(self) -> tuple[float, float]:
        """The 95% confidence interval of `agreement`."""
        return wilson_interval(self.agreed, self.agreed + self.disagreed)


def choose_judges(
    judge_list: JudgeList,
    records: Mapping[str, JudgeRecord],
    *,
    request_id: str,
    faults: int | None = None,
) -> tuple[str, ...]:
    """Chooses 3 * faults + 1 judges, and returns their names in the order in which they propose.

    Judges with few missed votes, bad signatures and contradictory votes are preferred. Ties are
    broken by a hash of `request_id`. One request in 16 ignores the track records, so that a judge
    with a poor record gets a chance to improve it.

    Failed proposals affect only the order of the chosen judges. Disagreeing with a verdict has no
    effect.

    Raises:
        InvalidOption: `faults` is too large, or less than `judge_list.faults` (the default).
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
    # Judges take turns proposing. Put the judges whose proposals often fail last.
    # A judge votes in every decision, but with four judges, for example, it proposes in only one of
    # four. One failed proposal therefore weighs as much as `needed` failed votes.
    chosen = names[:needed]
    chosen.sort(key=lambda name: _failure_tenths(known[name], proposal_weight=needed))
    return tuple(chosen)


def _failure_tenths(record: JudgeRecord, *, proposal_weight: int) -> int:
    """Returns a judge's failure rate in tenths, rounded down. For example, 27% gives 2.

    The rounding keeps small differences from changing the order of the judges.
    """
    failures = record.missed + record.bad_signatures + record.equivocations
    failures += proposal_weight * record.failed_proposals
    return 10 * failures // max(1, record.signed + record.missed + record.late)
