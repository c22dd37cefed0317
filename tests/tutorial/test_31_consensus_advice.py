"""Chapter 31. Choosing a consensus strategy.

`advise_consensus` recommends how a number of agents should reach agreement. The advice has the
commands that set the strategy up.
"""

from __future__ import annotations

import pytest

import coordq
from tests.raising import raises_code
from tests.tutorial.conftest import Shell

pytestmark = pytest.mark.integration


def test_raft_is_recommended_for_a_few_agents() -> None:
    """A majority decides, so two of five voters may fail."""
    advice = coordq.advise_consensus(5)

    assert (advice.strategy, advice.voters, advice.quorum, advice.tolerates) == ("raft", 5, 3, 2)


def test_gossip_is_recommended_for_many_agents() -> None:
    """Gossip fits when eventual consistency is enough."""
    advice = coordq.advise_consensus(300, consistency="eventual")

    assert advice.strategy == "gossip"


def test_byzantine_faults_need_a_larger_quorum() -> None:
    """Tolerating f agents that give false answers takes 3f + 1 agents."""
    advice = coordq.advise_consensus(10, faults="byzantine")

    assert (advice.strategy, advice.quorum, advice.tolerates) == ("byzantine", 7, 3)


def test_advice_has_the_commands() -> None:
    """Replace the names of the hosts, and run them."""
    assert "coordq consensus status" in coordq.advise_consensus(20).setup


def test_one_machine_needs_no_strategy() -> None:
    """Neither do two agents, a fixed sequence of steps, or a group that never changes."""
    assert coordq.advise_consensus(20, one_machine=True).strategy == "none"


def test_advice_lists_its_limitations() -> None:
    """The advice also names the rule that selected the strategy."""
    advice = coordq.advise_consensus(40)

    assert (advice.strategy, advice.rule) == ("hybrid", "large")
    assert any("lies" in sentence for sentence in advice.limitations)


def test_impossible_requirements_are_refused_with_alternatives() -> None:
    """No strategy is both strongly consistent and available on all sides of a network partition."""
    with raises_code("unsatisfiable-requirements") as caught:
        coordq.advise_consensus(9, on_partition="available")

    assert len(caught.value.possible) == 2


def test_advice_on_the_command_line(shell: Shell) -> None:
    """`coordq consensus advise` needs no Redis."""
    assert "strategy\thierarchical" in shell("consensus", "advise", "--agents", "1000")
