"""The result of a task with a quorum, and the check that it answers the caller's own request."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from coordq.consensus.byzantine.certificate import Certificate
from coordq.consensus.byzantine.decision import Decision
from coordq.consensus.byzantine.encoding import canonical_json
from coordq.consensus.byzantine.judge_list import JudgeInfo, JudgeList
from coordq.consensus.byzantine.vote_tally import Dissent
from coordq.errors import InvalidInput, PayloadTooLarge
from coordq.json_fields import JSONFields, read_json
from coordq.work import ambiguous_values
from coordq.work.payload import dump_args
from coordq.work.verdicts.quorum import Quorum, read_header

JSON_BYTES_MAX: Final = 200 * 1024
"""The limit of arguments and of an answer: the result holds both, and the answer twice."""
DISSENT_BYTES_MAX: Final = 64 * 1024
DISSENTS_MAX: Final = 256
_LEVELS_AROUND: Final = 20
"""The nesting that is left for the verdict around an answer, and for flows that pass it on."""


@dataclass(frozen=True, slots=True)
class DissentView(JSONFields):
    """What a judge said against a verdict. It is never held against the judge."""

    judge: str
    kind: str
    """answered: it gave another answer. rejected: it refused a proposal. failed: it had none."""
    view: int
    value: Any
    """What it answered or rejected; None if that is not JSON, or after 64 KiB of such values."""


@dataclass(frozen=True, slots=True)
class Verdict(JSONFields):
    """What a quorum of judges has signed. All but `dissent` comes from the certificate."""

    id: str
    """The id of the task."""
    task: str
    value: Any
    view: int
    """How many primaries failed before; always 0 for equal answers."""
    judges: tuple[JudgeInfo, ...]
    """The judges that were asked, with role, owner and model."""
    signers: tuple[str, ...]
    dissent: tuple[DissentView, ...]
    """As the collecting worker reports it."""
    warnings: tuple[str, ...]
    """A sentence for a role or model that all judges share: they may all be wrong alike."""
    certificate: Certificate

    @classmethod
    def of(cls, certificate: Certificate, dissent: tuple[DissentView, ...]) -> Verdict:
        """Returns the verdict of a valid certificate that has a value."""
        decision = certificate.decision
        return cls(
            id=decision.request_id,
            task=decision.task,
            value=read_json(certificate.value or b""),
            view=certificate.view,
            judges=decision.judge_infos,
            signers=certificate.signers,
            dissent=dissent,
            warnings=decision.warnings,
            certificate=certificate,
        )


@dataclass(frozen=True, slots=True)
class VerdictRequest:
    """What a caller has asked for."""

    task: str
    arguments: bytes | None
    """Canonical JSON. None: not known, because they are results of other steps of a flow."""
    quorum: Quorum

    @classmethod
    def of(cls, headers: Mapping[str, str], args: Mapping[str, Any] | None) -> VerdictRequest:
        """Reads the headers and arguments of a task. Raises InvalidOption, PayloadTooLarge."""
        task, quorum = read_header(headers)
        if args is None:
            return cls(task, None, quorum)
        if readings := headers.get(ambiguous_values.HEADER):
            args = {**args, ambiguous_values.HEADER: readings}  # they change what a handler gets
        arguments = canonical_json(args)
        if len(arguments) > JSON_BYTES_MAX:
            raise PayloadTooLarge(
                f"The arguments of {task!r} have {len(arguments):,} bytes, and judges take at most "
                f"{JSON_BYTES_MAX:,}. Pass a reference and a hash."
            )
        return cls(task, arguments, quorum)

    def decision(
        self, task_id: str, judge_list: JudgeList, judges: Iterable[str], expires_at_ms: int
    ) -> Decision:
        """Returns the question to the chosen judges. Raises InvalidInput (invalid-decision)."""
        return Decision(
            judge_list,
            request_id=task_id,
            task=self.task,
            arguments=self.arguments or b"",
            mode=self.quorum.agree,
            judges=tuple(judges),
            view_timeout_ms=round(self.quorum.view_timeout * 1000),
            expires_at_ms=expires_at_ms,
        )

    def verify(self, result: Any, task_id: str | None, judge_list: JudgeList) -> Verdict:
        """Returns the verdict in a result that anybody may have written.

        task_id: None accepts the verdict of any task with this request. Raises InvalidInput
        (invalid-certificate).
        """
        try:
            encoded = canonical_json(result["certificate"])
        except (TypeError, KeyError, ValueError):
            raise InvalidInput(
                f"The result of {self.task!r} has no certificate: no judges decided it. "
                "Do not act on it.",
                code="invalid-certificate",
            ) from None
        certificate = Certificate.decode(encoded, judge_list)
        certificate.verify(judge_list)
        decision = certificate.decision
        for matches, problem in (
            (decision.task == self.task, "is for another task"),
            (self.arguments in (None, decision.arguments), "is for other arguments"),
            (task_id in (None, decision.request_id), "is for another task id"),
            (decision.mode == self.quorum.agree, "is for another mode of agreement"),
            (decision.faults >= (self.quorum.faults or judge_list.faults), "has too few judges"),
            (is_answer(certificate.value), "has no answer"),
        ):
            if not matches:
                raise InvalidInput(
                    f"The certificate in the result of {self.task!r} {problem}. Do not act on it.",
                    code="invalid-certificate",
                )
        return Verdict.of(certificate, read_dissent(result.get("dissent")))


def is_answer(value: bytes | None) -> bool:
    """Whether bytes are canonical JSON that the result of a task can hold."""
    if value is None or len(value) > JSON_BYTES_MAX:
        return False
    try:
        parsed = nested = read_json(value)
        for _ in range(_LEVELS_AROUND):
            nested = [nested]
        dump_args("verdict", {"value": nested})
        return canonical_json(parsed) == value
    except ValueError:
        return False


def to_dissent_views(dissent: tuple[Dissent, ...]) -> tuple[DissentView, ...]:
    """Returns dissent in a bounded form, so that no liar can make a verdict impossible to store."""
    room, views = DISSENT_BYTES_MAX, []
    for one in dissent[:DISSENTS_MAX]:
        value = None
        if one.value is not None and len(one.value) <= room and is_answer(one.value):
            value, room = read_json(one.value), room - len(one.value)
        views.append(DissentView(one.judge, one.kind, one.view, value))
    return tuple(views)


def read_dissent(stored: Any) -> tuple[DissentView, ...]:
    """Reads dissent from JSON, without the entries that are damaged."""
    return tuple(
        DissentView(one["judge"], one["kind"], one["view"], one.get("value"))
        for one in (stored if isinstance(stored, list) else ())
        if isinstance(one, dict)
        and [type(one.get(name)) for name in ("judge", "kind", "view")] == [str, str, int]
    )
