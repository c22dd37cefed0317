"""Checks the voters' protocol exhaustively at small size. `-s` prints the numbers of states."""

from __future__ import annotations

from functools import partial
from itertools import combinations

import pytest

from coordq.consensus import caspaxos
from coordq.consensus.caspaxos import AcceptorState, Ballot
from coordq.consensus.register import Register
from coordq.consensus.round_trip_estimate import RoundTripEstimate
from coordq.consensus.voter_configuration import Voter, VoterConfiguration
from tests.consensus.quorum.model import JOINT, NEW, OLD, Client, Model, Violation
from tests.forms import FULL

pytestmark = pytest.mark.long

WRITE, READ, AGAIN = Client("write"), Client("read"), Client("write again")
# the counters fall, as they may when a proposer has not seen the earlier ballots
OLD_WRITE, COPY = Client("write", OLD, 9), Client("copy", JOINT, 5)
NEW_WRITE, NEW_READ = Client("write", NEW), Client("read", NEW)
MODELS = {
    "three writers": partial(Model, WRITE, Client("write", OLD, 3), Client("write", OLD, 5)),
    "repeated write": partial(Model, WRITE, AGAIN, WRITE, Client("write", OLD, 3)),
    "reader": partial(Model, WRITE, Client("write", OLD, 3), READ),
    "lost disk": partial(Model, WRITE, Client("write", OLD, 3), wipes=True),
    "replace": partial(Model, OLD_WRITE, COPY, NEW_WRITE, Client("write", NEW, 20), new="abd"),
    "replace, repeated write": partial(Model, OLD_WRITE, AGAIN, COPY, NEW_WRITE, new="abd"),
}
if FULL:
    MODELS |= {
        "replace, two old writers": partial(Model, WRITE, OLD_WRITE, COPY, NEW_WRITE, new="abd"),
        "replace, joint writer": partial(
            Model, OLD_WRITE, Client("write", JOINT), COPY, NEW_WRITE, new="abd"
        ),
        "replace, reader": partial(Model, OLD_WRITE, COPY, NEW_WRITE, NEW_READ, new="abd"),
        "add": partial(Model, OLD_WRITE, COPY, NEW_WRITE, new="abcd"),
        "remove two": partial(Model, OLD_WRITE, COPY, NEW_WRITE, old="abcde"),
    }


@pytest.mark.parametrize("name", MODELS)
def test_every_order_of_messages_is_linearizable(name: str) -> None:
    """Some order also commits for every writer, so the model does not hold by doing nothing."""
    model = MODELS[name]()

    print(f"{name}: {model.explore():,} states")  # noqa: T201 - shown with -s

    assert model.longest_history >= sum(client.does == "write" for client in model.clients)


@pytest.mark.parametrize(
    ("bug", "name"),
    [
        ("no ballot check", "three writers"),
        ("first value", "three writers"),
        ("voter forgets", "lost disk"),
        ("no copy", "replace"),
        ("no fence", "replace"),
        ("ballots without generation", "replace"),
        ("next ballot is not promised", "repeated write"),
        ("read without proof", "reader"),
    ],
)
def test_a_planted_bug_is_found(bug: str, name: str) -> None:
    """A model that finds no bug proves nothing."""
    with pytest.raises(Violation):
        MODELS[name](bug=bug).explore()


def voters(ids: str) -> list[Voter]:
    return [Voter(each, each) for each in ids]


@pytest.mark.parametrize(("old", "new"), [("abcdefg", "abcd"), ("abc", "abcd"), ("abc", "def")])
def test_a_joint_quorum_meets_every_old_and_new_quorum(old: str, new: str) -> None:
    """Otherwise two sides could decide differently during a change."""
    first = VoterConfiguration.first(voters(old))
    joint = first.begin_change(voters(new))
    subsets = [set(ids) for size in range(8) for ids in combinations("abcdefg", size)]

    for quorum in filter(joint.is_quorum, subsets):
        assert not first.has_quorum_without(quorum)
        assert not joint.finish_change().has_quorum_without(quorum)


def test_a_ballot_of_an_earlier_generation_proves_no_commit() -> None:
    """Two of seven have accepted it; they are a majority only since four were removed."""
    three = VoterConfiguration.first(voters("abcdefg")).begin_change(voters("abc")).finish_change()
    states = dict.fromkeys("ab", AcceptorState(accepted=Ballot(OLD, 1), register=Register(b"", 1)))

    assert caspaxos.read_result(three, states, states) is None


def test_the_timeout_follows_the_round_trips_up_and_down() -> None:
    """A fixed one is too long in a rack or too short between continents."""
    estimate = RoundTripEstimate()
    for measured_s in (0.001, 0.3, 0.001):
        for _ in range(60):
            estimate = estimate.updated(measured_s)

        assert measured_s < estimate.timeout_s < measured_s + 0.03
