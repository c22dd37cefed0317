"""Recommends a consensus strategy for a fleet, with its sizes and reasons.

The first matching row decides:

    rule                  agents  faults     consistency  strategy
    byzantine             4-31    byzantine  any          byzantine: 3f+1 replicas vote
    byzantine-committee   32-     byzantine  any          hybrid: such a group, gossip for the rest
    eventual              2-      crash      eventual     gossip
    mixed                 3-      crash      mixed        hybrid: raft decides, gossip spreads
    independent-groups    6-      crash      strong       hierarchical, if groups may decide alone
    small                 3-7     crash      strong       raft, each agent a voter or an observer
    medium                8-30    crash      strong       raft among 3 to 7, the others observe
    large                 31-211  crash      strong       hybrid: raft among 3 to 7, and gossip
    very-large            212-    crash      strong       hierarchical: groups, and their leaders

The limits are those of the field, and partly our choice. Beyond 7 voters each decision waits for
more disks, and tolerating more faults is not worth it. Beyond 30 agents a leader has too many to
notify, and gossip does it. Beyond 31 replicas a Byzantine decision takes some two thousand
messages.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, log
from typing import Any, ClassVar, Final

from coordq.fleet.consensus_requirements import (
    BYZANTINE_MAX,
    VOTERS_MAX,
    VOTERS_MIN,
    ConsensusRequirements,
    check_requirements,
)
from coordq.json_fields import JSONFields

STRATEGIES: Final = ("raft", "gossip", "byzantine", "hierarchical", "hybrid")

VOTERS_DEFAULT: Final = 5
"""The default: one may be down for an upgrade while another one crashes. Fewer if there are fewer
agents."""
SINGLE_LEADER_MAX: Final = 30
HIERARCHY_MIN: Final = 212
GROUP_SIZE: Final = 16
"""Agents per group of a hierarchy: its leader has few to notify, and one top group can hold all
leaders."""
FANOUT: Final = 3
"""How many others an agent notifies in each round of gossip."""
TODAY: Final = (
    "This version of coordq has no consensus among agents yet: one supervisor leads by a lease in "
    "Redis, fenced by epochs. `coordq doctor` says what that means."
)


@dataclass(frozen=True, slots=True)
class ConsensusAdvice(JSONFields):
    """A strategy with its sizes."""

    JSON_PROPERTIES = ("today",)
    today: ClassVar[str] = TODAY

    strategy: str
    """raft, gossip, byzantine, hierarchical or hybrid."""
    rule: str
    """The row of the table that decided."""
    agents: int
    faults: str
    consistency: str
    voters: int
    """Agents that decide together; of a hierarchy those of the top group; 0: none have to."""
    quorum: int
    """How many voters must agree; 0: none."""
    tolerates: int
    """How many voters may fail at once, as `faults` says."""
    observers: int
    """Agents that learn of decisions and do not vote."""
    groups: int
    """1 unless the strategy makes groups."""
    group_size: int
    """The size of the largest group."""
    group_voters: int
    """Voters inside each group; 0 without groups."""
    messages: int
    """Messages per decision; with gossip, until a message has reached all."""
    rounds: int
    """One-way trips until the voters know a decision; with gossip, until all agents have a
    message."""
    reasons: tuple[str, ...]
    limitations: tuple[str, ...]
    """What the strategy does not guarantee."""


def advise_consensus(
    agents: int,
    *,
    faults: str = "crash",
    consistency: str = "strong",
    tolerate: int | None = None,
    on_partition: str | None = None,
    independent: bool = False,
) -> ConsensusAdvice:
    """Recommend a consensus strategy for a number of agents.

    faults: crash, agents stop; byzantine, they may also lie. consistency: strong, all see one order
    of decisions; eventual, they converge; mixed, decisions are strong and other messages eventual.
    tolerate: how many voters may fail at once; None: as many as the size allows. on_partition: what
    matters more during a network partition, consistent or available. independent: whether groups of
    agents may decide their own matters.

    Raises UnsatisfiableRequirements where no strategy fits, with what would be `possible`, and
    InvalidOption.
    """
    needs = ConsensusRequirements(agents, faults, consistency, tolerate, on_partition, independent)
    check_requirements(needs)
    if faults == "byzantine":
        return _byzantine(needs)
    if consistency == "eventual":
        return _gossip(needs)
    if consistency == "mixed":
        return _hybrid(needs, "mixed", "a few agents decide, all other messages spread by gossip")
    return _strong(needs)


def _strong(needs: ConsensusRequirements) -> ConsensusAdvice:
    """The strategy for one order of decisions, by the number of agents."""
    if needs.independent and needs.agents >= 2 * _voters_needed(needs):
        return _hierarchical(
            needs, "independent-groups", "groups may decide alone, so no decision needs all agents"
        )
    if needs.agents <= SINGLE_LEADER_MAX:
        return _raft(needs)
    if needs.agents < HIERARCHY_MIN:
        reasons = f"beyond {SINGLE_LEADER_MAX} agents a single leader has too many to notify"
        return _hybrid(needs, "large", reasons)
    reasons = f"beyond {HIERARCHY_MIN - 1} agents one group spends most of its time on coordination"
    return _hierarchical(needs, "very-large", reasons)


def _voters_needed(needs: ConsensusRequirements) -> int:
    """How many voters are needed to tolerate the crashes."""
    return max(VOTERS_MIN, 2 * (needs.tolerate or 1) + 1)


# -- sizes -----------------------------------------------------------------------------------------


def voter_count(agents: int, tolerate: int | None) -> int:
    """How many agents vote in a majority decision: odd, 3 to 7, by default 5.

    An even number would wait for one more vote, and tolerate no more crashes.
    """
    wanted = VOTERS_DEFAULT if tolerate is None else max(VOTERS_MIN, 2 * tolerate + 1)
    there = agents if agents % 2 else agents - 1
    if tolerate is None and agents <= VOTERS_MAX:
        wanted = there
    return max(1, min(wanted, there, VOTERS_MAX))


def replica_count(agents: int, tolerate: int | None) -> int:
    """How many replicas vote although some may lie: 3f+1."""
    most = (min(agents, BYZANTINE_MAX) - 1) // 3
    usual = most if agents <= BYZANTINE_MAX else 3
    faulty = usual if tolerate is None else max(1, tolerate)
    return 3 * faulty + 1


def gossip_cost(agents: int) -> tuple[int, int]:
    """Messages and rounds until gossip has reached all agents, within about one round."""
    rounds = ceil(log(agents) / log(FANOUT + 1)) + 1
    return agents * FANOUT, rounds


def _advice(
    needs: ConsensusRequirements, strategy: str, rule: str, **sizes: Any
) -> ConsensusAdvice:
    usual: dict[str, Any] = {
        "voters": 0,
        "quorum": 0,
        "tolerates": 0,
        "groups": 1,
        "group_size": needs.agents,
        "group_voters": 0,
    }
    sizes.setdefault("observers", needs.agents - sizes.get("voters", needs.agents))
    return ConsensusAdvice(
        strategy, rule, needs.agents, needs.faults, needs.consistency, **usual | sizes
    )


def _majority(needs: ConsensusRequirements) -> dict[str, Any]:
    """The sizes of a group that decides by majority."""
    voters = voter_count(needs.agents, needs.tolerate)
    return {
        "voters": voters,
        "quorum": voters // 2 + 1,
        "tolerates": (voters - 1) // 2,
        "messages": 2 * (voters - 1),
        "rounds": 2,
    }


_PARTITIONED: Final = "A side of a partition without a majority can read, but not decide."
_CRASHES_ONLY: Final = (
    "An agent that lies, or whose disk forgets, can break it: it tolerates crashes only."
)


def _raft(needs: ConsensusRequirements) -> ConsensusAdvice:
    sizes = _majority(needs)
    few = needs.agents <= VOTERS_MAX
    observers = needs.agents - sizes["voters"]
    reasons = [
        "agents may crash but do not lie, and all see one order of decisions",
        f"a majority of {sizes['voters']} voters decides, of which {sizes['tolerates']} may stop",
    ]
    if observers:
        even = "an even voter would add no tolerance" if few else "more voters would add delay"
        reasons.append(f"{observers} observe, since {even}")
    return _advice(
        needs,
        "raft",
        "small" if few else "medium",
        **sizes,
        reasons=tuple(reasons),
        limitations=(_CRASHES_ONLY, _PARTITIONED, "Decisions of all agents go through one leader."),
    )


def _gossip(needs: ConsensusRequirements) -> ConsensusAdvice:
    messages, rounds = gossip_cost(needs.agents)
    reasons = [f"agents only have to converge: each notifies {FANOUT} others in each round"]
    if VOTERS_MIN <= needs.agents <= SINGLE_LEADER_MAX:
        reasons.append("at this size strong consistency would cost little: raft among 3 to 7")
    return _advice(
        needs,
        "gossip",
        "eventual",
        observers=0,
        tolerates=needs.agents - 1,
        messages=messages,
        rounds=rounds,
        reasons=tuple(reasons),
        limitations=(
            "No order of decisions, no lock, no leader: two agents may act on different data.",
            "How soon all agents are reached is likely, not certain; it has to be measured.",
            "False messages spread as well.",
        ),
    )


def _byzantine(needs: ConsensusRequirements) -> ConsensusAdvice:
    replicas = replica_count(needs.agents, needs.tolerate)
    faulty = (replicas - 1) // 3
    wide = needs.agents > BYZANTINE_MAX
    reasons = [f"agents may lie: {replicas} replicas outvote {faulty}, by 3f+1, with signed votes"]
    limitations = [
        f"More than {faulty} liars among the replicas, or stolen keys, break it.",
        "It goes on only while messages arrive in time; it stays right when they do not.",
        "It does not make answers right: agents that are wrong in the same way agree.",
    ]
    if wide:
        reasons.append(
            f"beyond {BYZANTINE_MAX} agents all votes would be too many: the others receive signed "
            "decisions by gossip"
        )
        limitations.append("Agents outside the group have no vote.")
    if needs.consistency == "eventual":
        reasons.append("eventual consistency is not enough: without a vote nobody can detect a lie")
    return _advice(
        needs,
        "hybrid" if wide else "byzantine",
        "byzantine-committee" if wide else "byzantine",
        voters=replicas,
        quorum=2 * faulty + 1,
        tolerates=faulty,
        messages=2 * replicas * (replicas - 1),
        rounds=3,
        reasons=tuple(reasons),
        limitations=tuple(limitations),
    )


def _hybrid(needs: ConsensusRequirements, rule: str, reason: str) -> ConsensusAdvice:
    sizes = _majority(needs)
    _, rounds = gossip_cost(needs.agents)
    return _advice(
        needs,
        "hybrid",
        rule,
        **sizes,
        reasons=(
            reason,
            f"{sizes['voters']} voters decide by raft, of which {sizes['tolerates']} may stop",
            f"the others learn of members and decisions by gossip, in about {rounds} rounds",
        ),
        limitations=(
            _CRASHES_ONLY,
            _PARTITIONED,
            "An agent without a vote may act on an outdated decision: it has to send its epoch.",
        ),
    )


def _hierarchical(needs: ConsensusRequirements, rule: str, reason: str) -> ConsensusAdvice:
    groups = max(2, ceil(needs.agents / GROUP_SIZE))
    size = ceil(needs.agents / groups)
    smallest = needs.agents // groups
    inside = voter_count(smallest, needs.tolerate)
    top = voter_count(groups, needs.tolerate)
    deciding = inside if rule == "independent-groups" else top
    above = (
        f"{top} of the {groups:,} group leaders decide by raft what concerns all"
        if top >= VOTERS_MIN
        else "two group leaders have no majority without each other, so they use gossip"
    )
    return _advice(
        needs,
        "hierarchical",
        rule,
        voters=deciding,
        quorum=deciding // 2 + 1,
        tolerates=(deciding - 1) // 2,
        observers=needs.agents - inside * groups,
        groups=groups,
        group_size=size,
        group_voters=inside,
        messages=2 * (deciding - 1),
        rounds=2,
        reasons=(
            reason,
            f"{groups:,} groups of up to {size} decide by raft among {inside} of their own",
            above,
        ),
        limitations=(
            _CRASHES_ONLY,
            "No order between decisions of different groups, unless the top group made it.",
            f"A group that has lost more than {(inside - 1) // 2} of its voters decides nothing.",
        ),
    )
