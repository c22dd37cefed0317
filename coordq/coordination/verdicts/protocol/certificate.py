"""The proof of a verdict, which anybody with the list of judges can check offline."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.encoding import (
    canonical_json,
    exact_fields,
    from_base64,
    read_document,
    to_base64,
)
from coordq.coordination.verdicts.protocol.judge_list import (
    JudgeList,
    check_follows,
    check_signature,
)
from coordq.coordination.verdicts.protocol.messages import SignedVote, VoteMessage, digest_of
from coordq.errors import InvalidInput, InvalidSetting


@dataclass(frozen=True, slots=True)
class Certificate:
    """A decision, its value, and the votes of a quorum for that value."""

    decision: Decision
    value: bytes | None
    """The decided value as JSON, or None if the judges certify that they could not agree."""
    votes: tuple[SignedVote, ...]

    @property
    def view(self) -> int:
        """The number of the voting round (PBFT view) that decided. The first round is 0."""
        return self.votes[0].view

    @property
    def signers(self) -> tuple[str, ...]:
        """The names of the judges who signed the certificate."""
        positions = {vote.judge for vote in self.votes}
        judges = enumerate(self.decision.judges)
        return tuple(name for position, name in judges if position in positions)

    def verify(self, judge_list: JudgeList) -> None:
        """Verifies the certificate offline.

        You must also check that `decision` has the task, arguments and request id that you expect.

        Args:
            judge_list: A list that you trust, at least as new as the decision's list. A signer that
                has since been removed or excluded counts as faulty. Verification fails if more
                signers are faulty than the decision tolerates.

        Raises:
            InvalidInput: The certificate is not valid (`invalid-certificate`).
        """
        decision = self.decision
        try:
            if decision.judge_list is not judge_list:
                check_signature(decision.judge_list, judge_list.operator_public_key)
            check_follows(judge_list, decision.judge_list)
        except InvalidInput as error:
            raise InvalidInput(
                f"The certificate is for another list. {error}", code="invalid-certificate"
            ) from error
        keys = {judge.public_key for judge in judge_list.active}
        gone = {judge.name for judge in decision.judge_infos if judge.public_key not in keys}
        has_quorum = bool(self.votes) and decision.is_quorum(
            self.votes, decision.final_phase, self.view, digest_of(self.value)
        )
        if not has_quorum:
            problem = f"it lacks the votes of {decision.quorum} different judges for its value"
        elif not all(map(decision.is_authentic, self.votes)):
            problem = "a signature is forged, or was made for another decision"
        elif len(gone.intersection(self.signers)) > decision.faults:
            problem = (
                f"more than {decision.faults} of its signers have left or been excluded since "
                f"version {decision.judge_list.version} of the list"
            )
        else:
            return
        raise invalid_certificate(f"The certificate is invalid: {problem}.")

    def to_json(self) -> dict[str, Any]:
        return {
            "judge_list": self.decision.judge_list.to_json(),
            "decision": self.decision.to_json(),
            "message": to_base64(certificate_message(self)),
        }

    def encode(self) -> bytes:
        """Serializes the certificate as JSON, including the arguments and the value."""
        return canonical_json(self.to_json())

    @classmethod
    def decode(cls, data: bytes, known: JudgeList | None = None) -> Certificate:
        """Parses an encoded certificate without verifying it.

        Args:
            known: An already verified list, which is reused if the certificate contains it.

        Raises:
            InvalidInput: The certificate is not valid (`invalid-certificate`).
        """
        try:
            fields = exact_fields(read_document(data), judge_list=dict, decision=dict, message=str)
            listed = canonical_json(fields["judge_list"])
            judge_list = known if known and known.encode() == listed else JudgeList.decode(listed)
            decision = Decision.decode(canonical_json(fields["decision"]), judge_list)
            message = VoteMessage.decode(from_base64(fields["message"]))
        except InvalidSetting:
            raise
        except ValueError as error:
            raise invalid_certificate(
                f"The certificate cannot be read: {str(error).rstrip('.')}."
            ) from error
        if message.decision_id != decision.id:
            raise invalid_certificate("The certificate has the votes of another decision.")
        return cls(decision, message.value, (message.vote, *message.proof))


def certificate_message(certificate: Certificate) -> bytes:
    """Returns the message that tells a lagging judge the verdict."""
    return VoteMessage(
        certificate.decision.id, certificate.votes[0], certificate.votes[1:], certificate.value
    ).encode()


def invalid_certificate(message: str) -> InvalidInput:
    """Returns the error for a certificate that must not be trusted."""
    return InvalidInput(f"{message} Do not act on it.", code="invalid-certificate")
