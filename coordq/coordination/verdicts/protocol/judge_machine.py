"""The behavior of an honest judge in one decision, as a state machine without I/O.

In the mode "equal", each judge runs the task and signs its ANSWER. A quorum of equal answers
decides.

The mode "judge" is one instance of PBFT (Castro and Liskov, 1999). It runs in numbered rounds,
called views, in which the judges take turns as the primary:

1. The primary runs the task, and proposes its answer (PRE_PREPARE).
2. Each judge accepts the proposal (PREPARE), or rejects it (REJECT).
3. A judge that sees a quorum of PREPARE votes has "prepared" the value, and signs a COMMIT.
4. A quorum of COMMIT votes is the certificate.

If a view fails or times out, each judge signs a VIEW_CHANGE with the value that it prepared last.
The next primary must propose the latest of these values, since it may have been decided. As in IBFT
(Moniz, 2020), the proposal carries a quorum of view changes and the proof of only that value.

`judges/judge.py` feeds the machine with events, and carries out the `JudgeActions` that it returns.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, Literal

from coordq.coordination.verdicts.protocol.certificate import certificate_message
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.encoding import VALUE_BYTES_MAX
from coordq.coordination.verdicts.protocol.messages import (
    NEVER,
    NO_VALUE,
    Phase,
    SignedVote,
    VoteMessage,
    digest_of,
    read_message,
)
from coordq.coordination.verdicts.protocol.signing_key import SigningKey, invalid_key
from coordq.coordination.verdicts.protocol.vote_tally import VoteTally
from coordq.errors import UnrecognizedData

_RESEND_MS_MIN: Final = 100
_RESEND_MS_FIRST_MAX: Final = 1000
_RESEND_MS_MAX: Final = 8000
_DOUBLINGS_MAX: Final = 40


@dataclass(slots=True)
class JudgeActions:
    """The side effects that the caller must perform after an event."""

    persist: list[bytes] = field(default_factory=list)
    """Records for the judge's journal file.

    They must be on disk before the messages in `send`, or any later messages, are sent.
    """
    send: list[bytes] = field(default_factory=list)
    """Messages for the other judges and the requester."""
    run_task: bool = False
    """If true, the caller must run the task and pass the result to `answered`."""
    judge_value: bytes | None = None
    """Another judge's answer. The caller must evaluate it, and pass the result to `judged`."""


class JudgeMachine:
    """One judge's state machine for one decision. Start it with `tick`. Times are in Unix ms.

    Args:
        decision: The question to the judges.
        key: This judge's private key.
        journal: The records of `JudgeActions.persist` from before a restart, in order.

    Raises:
        InvalidInput: The key belongs to no judge of the decision (`invalid-signing-key`).
        UnrecognizedData: The journal is damaged. A judge that does not know what it signed must
            stay silent.
    """

    def __init__(self, decision: Decision, key: SigningKey, journal: Iterable[bytes] = ()) -> None:
        keys = [judge.public_key for judge in decision.judge_infos]
        if key.public_key not in keys:
            raise invalid_key(f"No judge of this decision has the public key {key.public_key}.")
        self.decision = decision
        self.tally = VoteTally(decision)
        self.view = 0
        self._key = key
        self._position = keys.index(key.public_key)
        self._signed: dict[Phase, VoteMessage] = {}
        """This judge's messages in the current voting round, by phase.

        Earlier rounds need not be kept, because the judge never votes in them again.
        """
        self._prepared: VoteMessage | None = None
        """This judge's latest COMMIT, with the value and the PREPARE votes that justify it."""
        self._view_changes: dict[int, VoteMessage] = {}
        """Each judge's latest verified request to begin a new voting round (a VIEW_CHANGE).

        Only requests for rounds that this judge would lead are kept.
        """
        self._task: Literal["not-started", "running", "done"] = "not-started"
        self._answer: bytes | None = None
        self._accepts: dict[bytes, bool | None] = {NO_VALUE: True}
        """Whether this judge accepts each value, by digest. None means the handler is running."""
        self._view_ends_ms: int | None = None
        self._resend_at_ms = 0
        self._resends = 0
        self._expired = False
        self._actions = JudgeActions()
        for record in journal:
            self._restore(record)

    @property
    def outcome(self) -> Literal["decided", "no-agreement", "expired"] | None:
        """How the decision ended for this judge, or None while it is open."""
        return self.tally.outcome or ("expired" if self._expired else None)

    @property
    def wake_at_ms(self) -> int | None:
        """When to call `tick` next, or None if the decision has ended."""
        if self.outcome:
            return None
        wake_ms = min(self._resend_at_ms, self.decision.expires_at_ms)
        return wake_ms if self._view_ends_ms is None else min(wake_ms, self._view_ends_ms)

    def tick(self, now_ms: int) -> JudgeActions:
        """Handles timeouts. If the decision has ended, resends the result when that is due."""
        return self._react(now_ms, had_ended=bool(self.outcome))

    def receive(self, data: bytes, sender: str | None, now_ms: int) -> JudgeActions:
        """Handles an untrusted message. Signatures are not checked once the decision has ended."""
        if self.outcome:
            is_due = now_ms >= self._resend_at_ms and _is_from_undecided_judge(data)
            return self.tick(now_ms) if is_due else JudgeActions()
        message = self.tally.receive(data, sender)
        if message:
            self._collect_view_change(message)
        return self._react(now_ms, had_ended=False)

    def answered(self, value: bytes | None, now_ms: int) -> JudgeActions:
        """Handles this judge's own task result. None or an oversized value means failure."""
        self._task = "done"
        self._answer = None if value is None or len(value) > VALUE_BYTES_MAX else value
        return self.tick(now_ms)

    def judged(self, value: bytes, accepted: bool, now_ms: int) -> JudgeActions:  # noqa: FBT001 - a result
        """Handles this judge's evaluation of `JudgeActions.judge_value`."""
        self._accepts[digest_of(value)] = accepted
        return self.tick(now_ms)

    def _react(self, now_ms: int, *, had_ended: bool) -> JudgeActions:
        """Signs any votes that are now possible, or resends earlier messages if they are due."""
        actions = JudgeActions()
        self._actions = actions
        if now_ms >= self.decision.expires_at_ms:
            self._expired = True
        if self._expired:
            return actions
        if self.decision.mode == "equal":
            if not self._signed and self._has_run_task():
                self._sign(Phase.ANSWER, digest_of(self._answer), value=self._answer)
        elif not had_ended:
            self._advance(now_ms)
        if actions.send:
            self._resends = 0
        elif now_ms >= self._resend_at_ms:
            self._resend()
        else:
            return actions
        self._resend_at_ms = now_ms + self._resend_pause_ms()
        return actions

    def _resend_pause_ms(self) -> int:
        """Returns the pause before messages are repeated, which doubles with each repetition."""
        half_view_ms = self.decision.view_timeout_ms // 2
        first_pause_ms = min(max(half_view_ms, _RESEND_MS_MIN), _RESEND_MS_FIRST_MAX)
        doublings = min(self._resends, _DOUBLINGS_MAX)
        return min(first_pause_ms << doublings, _RESEND_MS_MAX)

    def _resend(self) -> None:
        self._resends += 1
        if self.tally.certificate:
            self._actions.send.append(certificate_message(self.tally.certificate))
        else:
            self._actions.send.extend(message.encode() for message in self._signed.values())

    def _has_run_task(self) -> bool:
        """Returns whether this judge has finished running the task.

        If the task has not been started, this also sets the `run_task` action to get it started.
        """
        if self._task == "not-started":
            self._task = "running"
            self._actions.run_task = True
        return self._task == "done"

    def _advance(self, now_ms: int) -> None:
        """Advances through the steps of the PBFT voting protocol, as far as the votes allow."""
        tally = self.tally
        while not tally.certificate:
            if tally.honest_view > self.view:
                self._enter_view(tally.honest_view)
            if tally.quorum_view < self.view:
                # Do not start this voting round's timer until a quorum of judges has reached the
                # round. Otherwise this judge could time out round after round, and get ever further
                # ahead of the others.
                return
            if self._view_ends_ms is None:
                doublings = min(self.view // (self.decision.faults + 1), _DOUBLINGS_MAX)
                self._view_ends_ms = now_ms + (self.decision.view_timeout_ms << doublings)
            gives_up = not self._propose()
            self._prepare()
            self._commit()
            if self.outcome:
                continue
            if not (gives_up or now_ms >= self._view_ends_ms or self._view_has_failed()):
                return
            self._enter_view(self.view + 1)
        if Phase.COMMIT not in self._signed or self.view != tally.certificate.view:
            # Send the certificate, which proves the decision. This judge sent no COMMIT vote in the
            # deciding round, so other judges may have too few votes to reach the decision
            # themselves.
            self._actions.send.append(certificate_message(tally.certificate))

    def _view_has_failed(self) -> bool:
        """Returns whether the current voting round has failed before reaching its timeout."""
        decision = self.decision
        tally = self.tally
        primary = decision.primary(self.view)
        rejections = len(tally.votes(Phase.REJECT, self.view))
        quorum_is_impossible = rejections > len(decision.judges) - decision.quorum
        primary_equivocated = decision.judges[primary] in tally.evidence
        primary_gave_up = tally.views[primary] > self.view and self.view not in tally.proposals
        return quorum_is_impossible or primary_equivocated or primary_gave_up

    def _enter_view(self, view: int) -> None:
        """Moves to a new voting round, by signing a VIEW_CHANGE vote.

        The vote reports the last value that this judge saw a quorum accept, if any.
        """
        vote = SignedVote(Phase.VIEW_CHANGE, self._position, view, NO_VALUE)
        if prepared := self._prepared:
            vote = vote._replace(digest=prepared.vote.digest, prepared_view=prepared.vote.view)
            self._publish(vote, prepared.proof, prepared.value)
        else:
            self._publish(vote, (), None)

    def _collect_view_change(self, message: VoteMessage) -> None:
        """Stores a VIEW_CHANGE message if this judge leads the voting round that it asks for.

        The judge needs these messages as proof when it proposes a value in that round.
        """
        vote = message.vote
        if vote.phase is Phase.VIEW_CHANGE and self.decision.primary(vote.view) == self._position:
            known = self._view_changes.get(vote.judge)
            is_newer = known is None or known.vote.view < vote.view
            if is_newer and self.tally.proves_prepared(vote, message.proof):
                self._view_changes[vote.judge] = message

    def _propose(self) -> bool:
        """Proposes a value if this judge is the primary (leader) of the current voting round.

        Does nothing until the judge has a value, and proof that it may propose that value.

        Returns:
            False if this judge gives up its turn, because its run of the task failed or its answer
            was rejected. True in all other cases, even if nothing was proposed.
        """
        decision = self.decision
        if decision.primary(self.view) != self._position or Phase.PRE_PREPARE in self._signed:
            return True
        proof: tuple[SignedVote, ...] = ()
        if self.view:
            changes = [
                change for change in self._view_changes.values() if change.vote.view == self.view
            ]
            if len(changes) < decision.quorum:
                return True
            changes.sort(key=lambda change: -change.vote.prepared_view)
            latest = changes[0]
            proof = tuple(change.vote for change in changes[: decision.quorum])
            if latest.vote.prepared_view != NEVER:
                self._sign(
                    Phase.PRE_PREPARE, latest.vote.digest, proof + latest.proof, latest.value
                )
                return True
        if self._has_run_task():
            value = None if self._was_rejected() else self._answer
            # A proposal without a value ends the decision without agreement. It is allowed only
            # after every judge has had a turn to propose.
            if value is None and self.view < len(decision.judges):
                return False
            self._sign(Phase.PRE_PREPARE, digest_of(value), proof, value)
        return True

    def _was_rejected(self) -> bool:
        """Returns whether any judge rejected this judge's previous proposal."""
        return bool(self.tally.votes(Phase.REJECT, self.view - len(self.decision.judges)))

    def _prepare(self) -> None:
        """Votes for (PREPARE) or against (REJECT) the proposal of the current voting round.

        If the proposed value has not been evaluated yet, this asks the caller to run the
        `@agent.judge` handler instead.
        """
        proposal = self.tally.proposals.get(self.view)
        if proposal is None or Phase.PREPARE in self._signed:
            return
        digest = proposal.vote.digest
        # If a quorum accepted the value in an earlier voting round, the value may already have been
        # decided. This judge then accepts it without asking its handler.
        was_prepared = len(proposal.proof) > self.decision.quorum
        if was_prepared or proposal.vote.judge == self._position or self._accepts.get(digest):
            self._sign(Phase.PREPARE, digest)
        elif digest not in self._accepts:
            self._accepts[digest] = None
            self._actions.judge_value = proposal.value
        elif self._accepts[digest] is not None:
            self._sign(Phase.REJECT, digest)

    def _commit(self) -> None:
        """Signs a COMMIT vote once a quorum has accepted the proposal of this voting round."""
        proposal = self.tally.proposals.get(self.view)
        if proposal is None or Phase.COMMIT in self._signed:
            return
        prepares = self.tally.votes(Phase.PREPARE, self.view, proposal.vote.digest)
        if len(prepares) >= self.decision.quorum:
            proof = tuple(prepares[: self.decision.quorum])
            self._sign(Phase.COMMIT, proposal.vote.digest, proof, proposal.value)

    def _sign(
        self,
        phase: Phase,
        digest: bytes,
        proof: tuple[SignedVote, ...] = (),
        value: bytes | None = None,
    ) -> None:
        self._publish(SignedVote(phase, self._position, self.view, digest), proof, value)

    def _publish(
        self, vote: SignedVote, proof: tuple[SignedVote, ...], value: bytes | None
    ) -> None:
        signed = vote.signed(self.decision.context, self._key)
        record = VoteMessage(self.decision.id, signed, proof, value)
        self._actions.persist.append(record.encode())
        self._actions.send.append(self._apply(record).encode())

    def _apply(self, record: VoteMessage) -> VoteMessage:
        """Applies a journal record to this judge's state, and returns the message to send.

        All state that safety depends on changes here, so replaying the journal restores it.
        """
        vote = record.vote
        message = record
        if vote.phase is Phase.VIEW_CHANGE:
            self.view = vote.view
            self._signed = {}
            self._view_ends_ms = None
            self._collect_view_change(record)
        elif vote.phase is Phase.COMMIT:
            # Send only the COMMIT vote, but remember its value and proof. This judge must include
            # both if it later asks for a new voting round with a VIEW_CHANGE.
            self._prepared = record
            message = VoteMessage(record.decision_id, vote)
        ballot_phase, _ = vote.ballot
        self._signed[ballot_phase] = message
        self.tally.add(message)
        return message

    def _restore(self, data: bytes) -> None:
        record = read_message(data)
        if (
            record is None
            or (record.decision_id, record.vote.judge) != (self.decision.id, self._position)
            or not all(map(self.decision.is_authentic, (record.vote, *record.proof)))
        ):
            raise UnrecognizedData(
                f"The journal of the decision {self.decision.id} is damaged. This judge takes no "
                "part in it; keep the journal until the decision has expired."
            )
        self._apply(record)


def _is_from_undecided_judge(data: bytes) -> bool:
    message = read_message(data)
    return message is not None and not message.is_certificate
