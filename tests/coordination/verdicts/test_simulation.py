"""The protocol under attack, seed by seed, and the proof that the simulator finds bugs."""

from __future__ import annotations

import inspect
import sys
import textwrap
from collections import Counter
from functools import cached_property
from typing import Any

import pytest

from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.judge_machine import JudgeMachine
from coordq.coordination.verdicts.protocol.messages import SignedVote
from coordq.coordination.verdicts.protocol.vote_tally import VoteTally
from tests.coordination.verdicts.simulator import ATTACKS, PropertyBroken, Simulation
from tests.forms import FULL

pytestmark = pytest.mark.integration

SEEDS_PER_TEST = 1000 if FULL else 75
LATER_SEEDS = range(SEEDS_PER_TEST, 10_000 if FULL else 300, SEEDS_PER_TEST)


def simulate(seeds: range, size: int | None = None) -> Counter[str]:
    """What happened in all these runs."""
    return sum((Simulation(seed, size).run() for seed in seeds), Counter())


@pytest.mark.quick
@pytest.mark.has_long_form
@pytest.mark.parametrize(
    "first", [0, *(pytest.param(seed, marks=pytest.mark.integration) for seed in LATER_SEEDS)]
)
def test_liars_break_no_promise(first: int) -> None:
    """No two certificates, no honest judge accused, and an end once the network is fair."""
    seen = simulate(range(first, first + SEEDS_PER_TEST))

    ends = {f"{mode} {end}" for mode in ("equal", "judge") for end in ("decided", "no-agreement")}
    cases = {"silent", "restart", "evidence", "view change with a prepared value"}
    assert seen.keys() >= {*ATTACKS, *ends, *cases}


@pytest.mark.long
def test_ten_liars_among_31_break_no_promise() -> None:
    """The largest group that is recommended."""
    assert simulate(range(8 if FULL else 1), size=31)


TWO = "two certificates"
FORGED = "two certificates|only liars wanted|accused"
BUGS: dict[str, tuple[type, str, str, str, str]] = {
    "a quorum of 2f+1 at every size":
        (Decision, "quorum", "quorum_size(len(self.judges))", "2 * self.faults + 1", TWO),
    "one judge counts many times":
        (Decision, "is_quorum", "len({vote.judge for vote in votes})", "len(votes)", FORGED),
    "a signature fits any decision":
        (SignedVote, "_statement", "context + ", "", FORGED),
    "a signature fits any view":
        (SignedVote, "_statement", "self.encode", "self._replace(view=0).encode", FORGED),
    "a certificate is believed":
        (VoteTally, "_is_valid", "all(map(self._is_authentic, message.proof))", "True", FORGED),
    "a primary may drop the prepared value":
        (VoteTally, "_is_justified", "latest.digest == vote.digest", "True", FORGED),
    "a claim to have prepared is believed":
        (VoteTally, "proves_prepared", "all(map(self._is_authentic, prepares))", "True", FORGED),
    "a primary may give up at once":
        (VoteTally, "_is_justified", "vote.digest == NO_VALUE", "False", "prevented"),
    "a view change hides the prepared value":
        (JudgeMachine, "_enter_view", "self._prepared", "None", TWO),
    "a commit needs no quorum":
        (JudgeMachine, "_commit", ">= self.decision.quorum", ">= 1", FORGED + "|no end"),
    "a restart forgets the votes":
        (JudgeMachine, "_restore", "self._apply(record)", "pass", "accused"),
    "a restart forgets the prepared value":
        (JudgeMachine, "_restore", "_apply(record)", "_apply(record); self._prepared = None", TWO),
    "nothing is sent again":
        (JudgeMachine, "_resend", "self._signed.values()", "()", "no end"),
    "no catching up by certificate":
        (JudgeMachine, "_resend", "if self.tally.certificate", "if False", "no end"),
    "one liar moves all to its view":
        (VoteTally, "_keep", "ranked[decision.faults]", "ranked[0]", "no end|prevented"),
}  # fmt: skip


@pytest.mark.long
@pytest.mark.parametrize("bug", BUGS)
def test_the_simulator_finds_a_planted_bug(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each bug is one edit of the real source; a simulator that missed it would prove nothing."""
    owner, name, right, wrong, broken = BUGS[bug]
    original = vars(owner)[name]
    source = textwrap.dedent(inspect.getsource(getattr(original, "func", original)))
    assert source.count(right) == 1
    names: dict[str, Any] = dict(vars(sys.modules[owner.__module__]))
    exec(source.replace(right, wrong), names)  # noqa: S102 - our own source
    if isinstance(names[name], cached_property):
        names[name].__set_name__(owner, name)
    monkeypatch.setattr(owner, name, names[name])

    with pytest.raises(PropertyBroken, match=broken):
        simulate(range(3000), size=6 if name == "quorum" else 4)
