"""Checks and counts the votes of one decision. Requesters and judges use the same rules.

`judge_machine.py` explains the phases and views. In a vote, a judge is named by its position in
`Decision.judges`, and a value by its digest.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Final, Literal

from coordq.coordination.verdicts.protocol.certificate import Certificate
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.evidence import Evidence
from coordq.coordination.verdicts.protocol.judge_record import JudgeRecord
from coordq.coordination.verdicts.protocol.messages import (
    NEVER,
    NO_VALUE,
    Phase,
    SignedVote,
    VoteMessage,
    digest_of,
    read_message,
)

VIEWS_AHEAD_MAX: Final = 64
"""How many views (voting rounds) ahead a vote may be before it is dropped.

Without this limit, a faulty judge could exhaust memory by voting in many future rounds.
"""


@dataclass(frozen=True, slots=True)
class Dissent:
    """A record that a judge gave a different answer, rejected a proposal, or failed to answer."""

    judge: str
    kind: Literal["answered", "rejected", "failed"]
    view: int
    value: bytes | None
    """The value that the judge answered or rejected, if known."""


class VoteTally:
    """Counts the judges' valid votes on one decision, and determines the outcome.

    Counting needs no private key, and does not depend on the current time.
    """

    def __init__(self, decision: Decision) -> None:
        self.decision = decision
        self.outcome: Literal["decided", "no-agreement"] | None = None
        """How the decision ended, or None while it is open. Once set, it never changes."""
        self.certificate: Certificate | None = None
        self.evidence: dict[str, Evidence] = {}
        self.proposals: dict[int, VoteMessage] = {}
        """The first valid proposal of each view."""
        self.views = [0] * len(decision.judges)
        """The highest view that each judge has entered."""
        self.honest_view = 0
        """The latest view (voting round) that an honest judge is known to have reached.

        At most f judges are faulty, so this is the latest view that f+1 judges have reached.
        """
        self.quorum_view = 0
        """The highest view that a quorum has reached."""
        self._ballots: dict[tuple[Phase, int], dict[int, SignedVote]] = {}
        """Each judge's first vote, keyed by (phase, view) and then by the judge's index."""
        self._values: dict[bytes, bytes | None] = {NO_VALUE: None}
        self._heard: set[str] = set()
        self._in_time: set[str] = set()
        self._sent_invalid: set[str] = set()

    def receive(self, data: bytes, sender: str | None = None) -> VoteMessage | None:
        """Counts and returns a valid message; returns None for any other bytes.

        Args:
            data: The encoded message.
            sender: The judge whose stream contained the message. This affects `records` and
                `all_voted`, but never the outcome.
        """
        message = read_message(data)
        if message and not self._is_valid(message):
            message = None
        if sender is not None and sender in self.decision.judges:
            if message:
                self._heard.add(sender)
            else:
                self._sent_invalid.add(sender)
        if message:
            self.add(message)
        return message

    def add(self, message: VoteMessage) -> None:
        """Counts a message that is known to be valid."""
        vote = message.vote
        # Also count the votes that the message carries as proof. Skip the proof of a VIEW_CHANGE
        # message, because it is still unverified. Only the judge that leads the next voting round
        # verifies that proof.
        if vote.phase is not Phase.VIEW_CHANGE:
            for supporting in message.proof:
                self._keep(supporting)
        is_first = self._keep(vote)
        if is_first and vote.phase in (Phase.ANSWER, Phase.PRE_PREPARE):
            self._values[vote.digest] = message.value
            if vote.phase is Phase.PRE_PREPARE:
                self.proposals[vote.view] = message
        if self.outcome:
            return
        if message.is_certificate:
            self._decide(message.value, (vote, *message.proof))
        elif vote.phase in (self.decision.final_phase, Phase.PRE_PREPARE):
            self._check_end(vote)

    def votes(self, phase: Phase, view: int, digest: bytes | None = None) -> list[SignedVote]:
        """Returns the matching votes, at most one for each judge."""
        ballot_phase = Phase.PREPARE if phase is Phase.REJECT else phase
        ballot = self._ballots.get((ballot_phase, view), {})
        return [
            vote
            for vote in ballot.values()
            if vote.phase is phase and digest in (None, vote.digest)
        ]

    def proves_prepared(self, view_change: SignedVote, prepares: tuple[SignedVote, ...]) -> bool:
        """Returns whether the votes in `prepares` back up a VIEW_CHANGE vote.

        A judge's VIEW_CHANGE may claim that a quorum accepted a value in an earlier voting round.
        The PREPARE votes of that quorum are the proof.
        """
        if view_change.prepared_view == NEVER:
            return not prepares
        has_quorum = self.decision.is_quorum(
            prepares, Phase.PREPARE, view_change.prepared_view, view_change.digest
        )
        return has_quorum and all(map(self._is_authentic, prepares))

    @property
    def all_voted(self) -> bool:
        """Whether every judge has sent a valid message."""
        return len(self._heard) == len(self.decision.judges)

    def dissent(self) -> tuple[Dissent, ...]:
        """Returns all dissent: answers and proposals that lost, rejections, and failed answers."""
        decided = self._decided_digest()
        dissent = []
        for vote in self._opinions():
            name = self.decision.judges[vote.judge]
            value = self._values.get(vote.digest)
            if vote.phase is Phase.REJECT:
                dissent.append(Dissent(name, "rejected", vote.view, value))
            elif vote.phase is Phase.ANSWER and vote.digest == NO_VALUE:
                dissent.append(Dissent(name, "failed", vote.view, None))
            elif vote.phase is not Phase.PREPARE and vote.digest not in (decided, NO_VALUE):
                dissent.append(Dissent(name, "answered", vote.view, value))
        return tuple(dissent)

    def records(self) -> dict[str, JudgeRecord]:
        """Returns the counts that this decision adds to each judge's track record."""
        decided = self._decided_digest()
        agrees: dict[int, bool] = {}
        for vote in self._opinions() if decided else ():
            if vote.digest == decided:
                agrees.setdefault(vote.judge, vote.phase is not Phase.REJECT)
            elif vote.phase is Phase.ANSWER and vote.digest != NO_VALUE:
                agrees[vote.judge] = False
        failed_views = self.certificate.view if self.certificate and decided else 0
        return {
            name: JudgeRecord(
                signed=int(name in self._in_time),
                missed=int(name not in self._heard),
                late=int(name in self._heard and name not in self._in_time),
                bad_signatures=int(name in self._sent_invalid),
                equivocations=int(name in self.evidence),
                agreed=int(agrees.get(position) is True),
                disagreed=int(agrees.get(position) is False),
                failed_proposals=int(position < failed_views),
            )
            for position, name in enumerate(self.decision.judges)
        }

    def _decided_digest(self) -> bytes | None:
        value = self.certificate.value if self.certificate else None
        return None if value is None else digest_of(value)

    def _opinions(self) -> list[SignedVote]:
        """Returns the votes that state an opinion: answers, proposals, acceptances and rejections.

        `honest_view` is the latest voting round that an honest judge is known to have reached.
        Votes for later rounds are omitted, since they may all come from faulty judges.
        """
        reached = (
            ballot for (_, view), ballot in self._ballots.items() if view <= self.honest_view
        )
        votes = (vote for ballot in reached for vote in ballot.values())
        opinions = (vote for vote in votes if vote.phase not in (Phase.COMMIT, Phase.VIEW_CHANGE))
        return sorted(opinions, key=lambda vote: (vote.view, vote.phase, vote.judge))

    def _is_authentic(self, vote: SignedVote) -> bool:
        """Checks the signature, unless the vote is already counted."""
        counted = self._ballots.get(vote.ballot, {}).get(vote.judge)
        return counted == vote or self.decision.is_authentic(vote)

    def _is_valid(self, message: VoteMessage) -> bool:
        decision = self.decision
        vote = message.vote
        fits_mode = (vote.phase is Phase.ANSWER) == (decision.mode == "equal")
        if message.decision_id != decision.id or not fits_mode or not self._is_authentic(vote):
            return False
        if vote.phase is Phase.PRE_PREPARE:
            return vote.judge == decision.primary(vote.view) and self._is_justified(message)
        if message.is_certificate:
            votes = (vote, *message.proof)
            has_quorum = decision.is_quorum(votes, decision.final_phase, vote.view, vote.digest)
            return has_quorum and all(map(self._is_authentic, message.proof))
        return vote.phase is Phase.VIEW_CHANGE or not message.proof

    def _is_justified(self, proposal: VoteMessage) -> bool:
        """Returns whether the votes attached to a proposal allow its value to be proposed.

        This check stops a judge from replacing a value that may have been decided in an earlier
        view (voting round).
        """
        decision = self.decision
        vote = proposal.vote
        if vote.digest == NO_VALUE and vote.view < len(decision.judges):
            # Proposing NO_VALUE means giving up on agreement. Reject such a proposal until every
            # judge has had a turn to propose a real value.
            return False
        if vote.view == 0:
            return not proposal.proof
        changes = proposal.proof[: decision.quorum]
        prepares = proposal.proof[decision.quorum :]
        if not decision.is_quorum(changes, Phase.VIEW_CHANGE, vote.view):
            return False
        latest = max(changes, key=lambda change: change.prepared_view)
        return (
            (latest.prepared_view == NEVER or latest.digest == vote.digest)
            and all(map(self._is_authentic, changes))
            and self.proves_prepared(latest, prepares)
        )

    def _keep(self, vote: SignedVote) -> bool:
        """Stores a vote whose signature has been verified.

        Returns True if the vote was stored, and is the judge's first vote in that phase and view
        (voting round).
        """
        decision = self.decision
        name = decision.judges[vote.judge]
        self._heard.add(name)
        if not self.outcome:
            self._in_time.add(name)
        if vote.phase is Phase.VIEW_CHANGE and vote.view > self.views[vote.judge]:
            self.views[vote.judge] = vote.view
            ranked = sorted(self.views, reverse=True)
            self.honest_view = ranked[decision.faults]
            self.quorum_view = ranked[decision.quorum - 1]
        if vote.view > self.honest_view + VIEWS_AHEAD_MAX:
            return False
        ballot = self._ballots.setdefault(vote.ballot, {})
        first = ballot.setdefault(vote.judge, vote)
        if first is not vote and first.contradicts(vote):
            evidence = Evidence(name, decision.judge_list.version, decision.id, first, vote)
            self.evidence.setdefault(name, evidence)
        return first is vote

    def _check_end(self, vote: SignedVote) -> None:
        """Ends the decision if this value has a quorum, or if a quorum has become impossible."""
        decision = self.decision
        equal = self.votes(decision.final_phase, vote.view, vote.digest)
        if len(equal) >= decision.quorum and vote.digest in self._values:
            self._decide(self._values[vote.digest], tuple(equal[: decision.quorum]))
        elif decision.mode == "equal":
            answers = self.votes(Phase.ANSWER, 0)
            counts = Counter(answer.digest for answer in answers if answer.digest != NO_VALUE)
            missing = len(decision.judges) - len(answers)
            if max(counts.values(), default=0) + missing < decision.quorum:
                self.outcome = "no-agreement"

    def _decide(self, value: bytes | None, votes: tuple[SignedVote, ...]) -> None:
        self.certificate = Certificate(self.decision, value, votes)
        self.outcome = "no-agreement" if value is None else "decided"
