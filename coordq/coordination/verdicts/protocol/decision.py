"""Defines a decision: one request to a set of judges.

A decision's ID is a hash of all the data that can affect the answer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from typing import Any, Literal

from coordq.base.names import check_name
from coordq.base.number_validation import whole
from coordq.coordination.verdicts.protocol.encoding import (
    VALUE_BYTES_MAX,
    canonical_json,
    exact_fields,
    from_base64,
    read_document,
    to_base64,
)
from coordq.coordination.verdicts.protocol.judge_list import JudgeInfo, JudgeList
from coordq.coordination.verdicts.protocol.messages import (
    JUDGES_MAX,
    Phase,
    SignedVote,
    vote_context,
)
from coordq.errors import InvalidInput, PayloadTooLarge
from coordq.work.flows.similar_agents import diversity_warnings


def quorum_size(judges: int) -> int:
    """Returns how many votes make a quorum.

    This is the smallest number such that any two quorums have an honest judge in common. With 3f+1
    judges, of whom f may lie, it is 2f+1. Five judges need four votes.
    """
    faults = (judges - 1) // 3
    return (judges + faults) // 2 + 1


@dataclass(frozen=True)
class Decision:
    """A request to a set of judges. Changing any field makes it a different decision."""

    judge_list: JudgeList
    request_id: str
    task: str
    arguments: bytes
    mode: Literal["equal", "judge"]
    judges: tuple[str, ...]
    """The judges' names, in the order in which they take turns proposing an answer."""
    view_timeout_ms: int
    """The initial timeout of a PBFT view (one round of voting), including the handlers' time.

    It doubles every `faults` + 1 views.
    """
    expires_at_ms: int
    """The Unix time after which judges stop signing for this decision and may forget it."""

    def __post_init__(self) -> None:
        check_name("request", self.request_id)
        check_name("task", self.task)
        whole("view_timeout_ms", self.view_timeout_ms, 1, 2**53)
        whole("expires_at_ms", self.expires_at_ms, 0, 2**53)
        if len(self.arguments) > VALUE_BYTES_MAX:
            raise PayloadTooLarge(
                f"The arguments of {self.task!r} exceed 1 MiB. Pass a reference and a hash."
            )
        least = 3 * self.judge_list.faults + 1
        active = {judge.name for judge in self.judge_list.active}
        if str(self.mode) not in {"equal", "judge"}:
            problem = "needs the mode 'equal' or 'judge'"
        elif not least <= len(self.judges) <= JUDGES_MAX:
            problem = f"needs {least} to {JUDGES_MAX} judges, not {len(self.judges)}"
        elif len({check_name("judge", name) for name in self.judges} & active) < len(self.judges):
            problem = "needs judges that are admitted and not excluded, each once"
        else:
            return
        raise InvalidInput(
            f"A verdict on {self.task!r} {problem}.", code="invalid-decision", list_version=None
        )

    @cached_property
    def id(self) -> str:
        """The SHA-256 of all fields, as 64 hexadecimal digits."""
        return sha256(b"coordq decision 1" + self.encode()).hexdigest()

    @cached_property
    def context(self) -> bytes:
        """The prefix that is signed with each vote, which binds the vote to this decision."""
        judges = self.judge_list
        return vote_context(judges.namespace, judges.group, judges.version, self.id)

    @cached_property
    def judge_infos(self) -> tuple[JudgeInfo, ...]:
        """The judges with key, role, owner and model."""
        by_name = {judge.name: judge for judge in self.judge_list.judges}
        return tuple(by_name[name] for name in self.judges)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings if all judges share a role or a model."""
        return diversity_warnings(self.judge_infos)

    @cached_property
    def faults(self) -> int:
        """How many of the decision's judges may lie, which is fewer than a third."""
        return (len(self.judges) - 1) // 3

    @cached_property
    def quorum(self) -> int:
        """How many matching votes are needed for a decision."""
        return quorum_size(len(self.judges))

    @cached_property
    def final_phase(self) -> Phase:
        """The phase whose votes make the certificate."""
        return Phase.ANSWER if self.mode == "equal" else Phase.COMMIT

    def primary(self, view: int) -> int:
        """Returns the index of the judge that proposes an answer in a PBFT view (voting round)."""
        return view % len(self.judges)

    def is_authentic(self, vote: SignedVote) -> bool:
        """Returns whether the judge that a vote names signed it, for this decision."""
        return vote.judge < len(self.judges) and vote.is_signed_by(
            self.context, self.judge_infos[vote.judge].public_key
        )

    def is_quorum(
        self, votes: Sequence[SignedVote], phase: Phase, view: int, digest: bytes | None = None
    ) -> bool:
        """Returns whether the votes come from enough different judges, and all match.

        A `digest` of None matches any value. Signatures are not checked.
        """
        has_distinct_judges = len({vote.judge for vote in votes}) == len(votes)
        if not has_distinct_judges or len(votes) < self.quorum:
            return False
        return all(
            vote.phase is phase and vote.view == view and digest in (None, vote.digest)
            for vote in votes
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "list_version": self.judge_list.version,
            "list_digest": self.judge_list.digest,
            "request_id": self.request_id,
            "task": self.task,
            "arguments": to_base64(self.arguments),
            "mode": self.mode,
            "judges": list(self.judges),
            "view_timeout_ms": self.view_timeout_ms,
            "expires_at_ms": self.expires_at_ms,
        }

    def encode(self) -> bytes:
        """Serializes the request for the judges. The judge list is referenced, not included."""
        return canonical_json(self.to_json())

    @classmethod
    def decode(cls, data: bytes, judge_list: JudgeList) -> Decision:
        """Parses the output of `encode`.

        Raises InvalidInput (invalid-decision) if the data is invalid or refers to a list other than
        `judge_list`. In the second case, the error includes the requested `list_version`.
        """
        texts = dict.fromkeys(("list_digest", "request_id", "task", "arguments", "mode"), str)
        numbers = dict.fromkeys(("list_version", "view_timeout_ms", "expires_at_ms"), int)
        try:
            fields = exact_fields(read_document(data), **texts, **numbers, judges=list)
            version = whole("list_version", fields.pop("list_version"), 1, 2**53)
            digest = fields.pop("list_digest")
            if version == judge_list.version and digest == judge_list.digest:
                fields["arguments"] = from_base64(fields["arguments"])
                fields["judges"] = tuple(fields["judges"])
                return cls(judge_list, **fields)
        except ValueError as error:
            raise InvalidInput(
                f"The request for a verdict is invalid: {str(error).rstrip('.'):.300}.",
                code="invalid-decision",
                list_version=None,
            ) from error
        raise InvalidInput(
            f"The request is for another list of judges (version {version}) than this one "
            f"(version {judge_list.version}). Give requester and judges the latest list.",
            code="invalid-decision",
            list_version=version,
        )
