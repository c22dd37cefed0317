"""Quorums, verdicts, and the check that a verdict answers the caller's own request."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, fields
from typing import TYPE_CHECKING, Any, Final, Literal

from coordq.base.durations import Duration, as_seconds
from coordq.base.json_fields import JSONFields, parse_object, read_json
from coordq.base.names import check_choice, check_name
from coordq.base.number_validation import is_number, whole
from coordq.base.untrusted_data import has_shape
from coordq.coordination.verdicts.protocol.certificate import Certificate, invalid_certificate
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.encoding import canonical_json
from coordq.coordination.verdicts.protocol.judge_list import JudgeInfo, JudgeList
from coordq.coordination.verdicts.protocol.vote_tally import Dissent
from coordq.errors import InvalidArguments, InvalidOption, PayloadTooLarge, invalid_time
from coordq.work.tasks.options.builtin_names import VERDICT, VERDICT_HEADER
from coordq.work.tasks.options.model import DEFAULTS, unique_digest
from coordq.work.tasks.options.table import NAMES
from coordq.work.tasks.result_refs import FROM
from coordq.work.values import ambiguous_values
from coordq.work.values.payload import dump_args

if TYPE_CHECKING:
    from coordq.work.handlers.task_function import TaskFunction


TIMEOUT_MAX_S: Final = 86400
_SHORTEST_S: Final = {"timeout": 0.01, "view_timeout": 0.01, "grace": 0}
JSON_BYTES_MAX: Final = 200 * 1024
"""The maximum size of the judges' arguments, and of an answer.

A verdict contains the arguments and two copies of the answer, and must fit in a task's result.
"""
DISSENT_BYTES_MAX: Final = 64 * 1024
DISSENTS_MAX: Final = 256
_RESERVED_NESTING: Final = 20
"""How many levels of JSON nesting an answer must leave unused.

The verdict wraps the answer in further levels, and so does a flow that passes the verdict on.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Quorum:
    """Lets 3f+1 judges decide a task, even if f of them lie. The result is a Verdict.

    Durations are in seconds, up to a day. They may also be a timedelta or a string such as "5m".

    Raises:
        InvalidOption: An argument is not valid.
        InvalidInput: A name is not valid (`invalid-name`).
    """

    faults: int | None = None
    """How many judges may be faulty (f). By default, the value from the list of judges."""
    agree: Literal["equal", "judge"] = "equal"
    """How the judges reach agreement.

    With "equal", every judge runs the task, and 2f+1 answers must be the same JSON. With "judge",
    one judge runs the task, and the others accept or reject the answer in their `@agent.judge`
    handlers (PBFT).
    """
    group: str = "default"
    """The name of the list of judges."""
    timeout: float = 600
    """Seconds to wait for a decision before the task fails with NoAgreement. Defaults to 600."""
    view_timeout: float = 30
    """With agree="judge", the seconds allowed to produce and judge the first answer.

    When the time is up, the next judge proposes an answer.

    With any value of `agree`, this time also affects the judges' track records. A vote
    that arrives within this time after the decision counts as late rather than missed.
    """
    grace: float = 0
    """Seconds to wait for the remaining judges after a decision, to include their dissent.

    By default, the verdict does not wait.
    """

    if TYPE_CHECKING:  # The constructor accepts any duration, but the fields store seconds.

        def __init__(
            self,
            *,
            faults: int | None = ...,
            agree: Literal["equal", "judge"] = ...,
            group: str = ...,
            timeout: Duration = ...,
            view_timeout: Duration = ...,
            grace: Duration = ...,
        ) -> None: ...

    def __post_init__(self) -> None:
        if self.faults is not None:
            whole("faults", self.faults, 1)
        check_choice("agree", self.agree, ("equal", "judge"))
        check_name("group", self.group)
        for name, shortest in _SHORTEST_S.items():
            duration = getattr(self, name)
            seconds = as_seconds(duration)
            if not is_number(seconds, shortest, TIMEOUT_MAX_S):
                raise invalid_time(
                    name, f"{name}={duration!r}: give seconds from {shortest} to {TIMEOUT_MAX_S}."
                )
            object.__setattr__(self, name, seconds)

    def as_task(
        self, task: str | TaskFunction[Any, Any], /, **options: Any
    ) -> tuple[str, dict[str, Any]]:
        """Returns the name and the options of a task that asks this quorum for a verdict.

        Use them for flows, schedules and `ctx.spawn`, with the arguments of the judges' task:

            name, options = Quorum().as_task("review", priority="high")
            flow.task(name, {"patch": "fix-7"}, key="review", **options)

        Args:
            task: The task that the judges run: its name, or its function (only the name is used).
            **options: Options of `coordq.TaskOptionsDict`, except those that choose an agent.

        Raises:
            InvalidInput: The name or an option is invalid.
        """
        name = check_name("task", getattr(task, "name", task))
        checked = DEFAULTS.merge(**{key: options[key] for key in options.keys() & NAMES})
        if checked.role or checked.capabilities or checked.assignee:
            raise InvalidOption(
                "assignee, role and capabilities choose a worker, but a task with a quorum is run "
                "by judges: choose them with the quorum's group.",
                option="quorum",
            )
        options["headers"] = {**(checked.headers or {}), **write_header(name, self)}
        # All verdicts share one task name. Add the name of the judges' task to the `unique` key, so
        # that verdicts on different tasks do not count as duplicates.
        if checked.unique is not None:
            options["unique"] = unique_digest(name, checked.unique)
        return VERDICT, options

    def to_json(self) -> dict[str, Any]:
        """Returns the fields in the form that is stored in a task's header."""
        return asdict(self)


def read_quorum(given: object) -> Quorum:
    """Builds a quorum from a mapping. Durations may be strings such as "30s".

    Raises:
        InvalidInput: A field is unknown or not valid.
    """
    names = [field.name for field in fields(Quorum)]
    if not isinstance(given, Mapping) or not set(given) <= set(names):
        raise InvalidOption(
            f"quorum={given!r:.80}: give a coordq.Quorum, or a mapping with some of "
            f"{', '.join(names)}.",
            option="quorum",
        )
    return Quorum(**given)


def write_header(task: str, quorum: Quorum) -> dict[str, str]:
    """Returns the header that asks for a verdict on a task."""
    return {VERDICT_HEADER: json.dumps({"task": task, **quorum.to_json()}, separators=(",", ":"))}


def read_header(headers: Mapping[str, str]) -> tuple[str, Quorum]:
    """Parses the header that `write_header` built.

    Returns the name of the task that the judges must run, and the quorum. Raises InvalidInput.
    """
    values = parse_object(headers.get(VERDICT_HEADER, ""))
    if "task" not in values:
        raise InvalidOption(
            "This task asks for no verdict: enqueue it with client.verdicts.enqueue.",
            option="quorum",
        )
    return check_name("task", values.pop("task")), read_quorum(values)


@dataclass(frozen=True, slots=True)
class DissentView(JSONFields):
    """One judge's disagreement with a verdict. Dissent is never held against a judge."""

    judge: str
    kind: str
    """Whether the judge "answered" differently, "rejected" a proposal, or "failed" to answer."""
    view: int
    value: Any
    """The value that the judge answered or rejected.

    It is None if the value is not JSON, or if the verdict's dissenting values would exceed 64 KiB.
    """


@dataclass(frozen=True, slots=True)
class Verdict(JSONFields):
    """A result signed by a quorum of judges. Every field but `dissent` is from the certificate."""

    id: str
    """The id of the task."""
    task: str
    value: Any
    view: int
    """How many rounds of proposals failed before the decision. Always 0 with agree="equal"."""
    judges: tuple[JudgeInfo, ...]
    """The judges that were asked, with role, owner and model."""
    signers: tuple[str, ...]
    dissent: tuple[DissentView, ...]
    """The judges' disagreements, as reported by the worker that collected the votes."""
    warnings: tuple[str, ...]
    """Warnings if all judges share a role or a model, and so may make the same mistake."""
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
    """The task, arguments and quorum for which a caller has requested a verdict."""

    task: str
    arguments: bytes | None
    """The arguments as canonical JSON, or None if they come from other tasks of a flow."""
    quorum: Quorum

    @classmethod
    def of(cls, headers: Mapping[str, str], args: Mapping[str, Any] | None) -> VerdictRequest:
        """Builds the request from a task's headers and arguments. Raises InvalidInput."""
        task, quorum = read_header(headers)
        if args is None:
            return cls(task, None, quorum)
        # Reject two reserved argument names:
        # - HEADER is used below to pass a task header to the judges.
        # - FROM marks arguments that come from other tasks in a flow. An argument with this name
        #   would make `verdicts.get` skip verifying the arguments.
        for name in (ambiguous_values.HEADER, FROM):
            if name in args:
                raise InvalidArguments(
                    f"Judges cannot be asked about {task!r} with an argument named {name!r}. "
                    "Rename it, or put it inside another argument.",
                    task=task,
                    parameter=name,
                )
        if readings := headers.get(ambiguous_values.HEADER):
            # The judges need this header to decode the arguments, so pass it as an argument.
            args = {**args, ambiguous_values.HEADER: readings}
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
        """Builds the decision for the chosen judges. Raises InvalidInput (invalid-decision)."""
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
        """Returns the verdict in a result, if its certificate answers this request.

        Args:
            result: The stored result of the task, which anybody may have written.
            task_id: The task that was decided. None accepts any task with this request.
            judge_list: A trusted list of judges.

        Raises:
            InvalidInput: The certificate is not valid (`invalid-certificate`).
        """
        try:
            encoded = canonical_json(result["certificate"])
        except TypeError, KeyError, ValueError:
            raise invalid_certificate(
                f"The result of {self.task!r} has no certificate: no judges decided it."
            ) from None
        certificate = Certificate.decode(encoded, judge_list)
        certificate.verify(judge_list)
        decision = certificate.decision
        modes = f"the quorum has agree={self.quorum.agree!r}, but the judges used {decision.mode!r}"
        for matches, problem in (
            (decision.task == self.task, "is for another task"),
            (self.arguments in (None, decision.arguments), "is for other arguments"),
            (task_id in (None, decision.request_id), "is for another task id"),
            (decision.mode == self.quorum.agree, f"is for another mode of agreement: {modes}"),
            (decision.faults >= (self.quorum.faults or judge_list.faults), "has too few judges"),
            (is_answer(certificate.value), "has no answer"),
        ):
            if not matches:
                raise invalid_certificate(
                    f"The certificate in the result of {self.task!r} {problem}."
                )
        return Verdict.of(certificate, read_dissent(result.get("dissent")))


def is_answer(value: bytes | None) -> bool:
    """Returns whether `value` is a valid answer of a judge.

    An answer must be canonical JSON, and small and shallow enough to be stored in a task's result.
    """
    if value is None or len(value) > JSON_BYTES_MAX:
        return False
    try:
        parsed = nested = read_json(value)
        for _ in range(_RESERVED_NESTING):
            nested = [nested]
        dump_args("verdict", {"value": nested})  # raises if the nesting is too deep
        return canonical_json(parsed) == value
    except ValueError:
        return False


def to_dissent_views(dissent: tuple[Dissent, ...]) -> tuple[DissentView, ...]:
    """Converts the judges' disagreements to the `DissentView` objects that a verdict lists.

    Their number and total size are capped, so that a faulty judge cannot make the verdict too
    large.
    """
    bytes_left = DISSENT_BYTES_MAX
    views = []
    for opinion in dissent[:DISSENTS_MAX]:
        value = None
        if (
            opinion.value is not None
            and len(opinion.value) <= bytes_left
            and is_answer(opinion.value)
        ):
            value = read_json(opinion.value)
            bytes_left -= len(opinion.value)
        views.append(DissentView(opinion.judge, opinion.kind, opinion.view, value))
    return tuple(views)


def read_dissent(stored: Any) -> tuple[DissentView, ...]:
    """Reads dissent from JSON, without the entries that are damaged."""
    if not isinstance(stored, list):
        return ()
    return tuple(
        DissentView(entry["judge"], entry["kind"], entry["view"], entry.get("value"))
        for entry in stored
        if has_shape(entry, {"judge": str, "kind": str, "view": int})
    )
