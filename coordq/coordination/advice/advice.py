"""Recommends a consensus strategy for a fleet, with its sizes, reasons and commands.

The first matching rule decides. A *voter* is an etcd server, and agents are its clients.

If agents may lie, 3f+1 judges vote, of which f may be faulty:

- `byzantine`: 4 to 31 agents need only the judges.
- `byzantine-committee`: larger fleets also use gossip to inform the other agents.

If agents can only crash:

- `two-agents`, `one-machine`, `fixed-sequence` and `static-group`: these cases need no strategy,
  unless the caller asks to tolerate failed voters.
- `eventual`: gossip is enough for eventual consistency.
- `mixed`: for mixed consistency, voters decide and gossip spreads messages.

The remaining rules give strong consistency:

- `independent-groups`: 6 or more agents form a hierarchy if groups may decide alone.
- `small`: 3 to 7 agents use 3 to 7 voters (the `raft` strategy).
- `medium`: 8 to 30 agents use 5 voters.
- `large`: 31 to 211 agents use 5 voters and gossip (the `hybrid` strategy).
- `very-large`: 212 or more agents form a hierarchy of groups under one top group.

The limits are rules of thumb. With more than 7 voters, each decision waits for more disks, which
the extra fault tolerance does not justify. With more than 30 agents, gossip saves the voters from
notifying each agent. With more than 31 judges, a verdict takes some two thousand messages.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from typing import Any, Final

from coordq.base.json_fields import JSONFields
from coordq.coordination.advice import setup_commands
from coordq.coordination.advice.requirements import (
    BYZANTINE_MAX,
    VOTERS_MAX,
    VOTERS_MIN,
    ConsensusRequirements,
    check_requirements,
)

VOTERS_DEFAULT: Final = 5
"""The default number of voters. With five, one can crash while another is down for an upgrade."""
SINGLE_LEADER_MAX: Final = 30
HIERARCHY_MIN: Final = 212
GROUP_SIZE: Final = 16
"""The number of agents in each group of a hierarchy.

This is small enough that each group leader has few agents to notify, and large enough that all
group leaders fit into one top group.
"""
_NONE_NEEDED: Final = {
    "two-agents": "one or two agents coordinate through the queue and its messages",
    "one-machine": "on one machine the one Redis orders all decisions; voters would fail with it",
    "fixed-sequence": "a fixed sequence of tasks leaves nothing to decide: submit it as a flow",
    "static-group": "members and roles that never change need no election: use a fleet file",
}
_PARTITIONED: Final = (
    "A side of a partition without a majority of the voters cannot decide, and reads old values."
)
_CRASHES_ONLY: Final = (
    "An agent that lies, or a voter restored from a backup, breaks it: it tolerates crashes only."
)
_TASKS_STAY: Final = "Tasks and messages stay in Redis, and are as durable as Redis keeps them."


@dataclass(frozen=True, slots=True)
class ConsensusAdvice(JSONFields):
    """A strategy with its sizes, and the commands that set it up."""

    strategy: str
    """One of raft, gossip, byzantine, hierarchical, hybrid and none (no strategy is needed)."""
    rule: str
    """The name of the rule that selected the strategy."""
    agents: int
    faults: str
    consistency: str
    voters: int
    """The number of servers or judges that vote. In a hierarchy, this refers to the top group."""
    quorum: int
    """How many voters must agree, or 0 if the strategy has no voting."""
    tolerates: int
    """How many voters may crash or lie (see `faults`) at the same time."""
    groups: int
    """The number of groups, which is 1 unless the strategy is hierarchical."""
    group_size: int
    """The size of the largest group."""
    reasons: tuple[str, ...]
    limitations: tuple[str, ...]
    """What the strategy does not guarantee."""
    setup: tuple[str, ...]
    """Shell commands that set up the strategy, with example names.

    Comments say where to run them.
    """


def advise_consensus(
    agents: int,
    *,
    faults: str = "crash",
    consistency: str = "strong",
    tolerate: int | None = None,
    on_partition: str | None = None,
    independent: bool = False,
    one_machine: bool = False,
    fixed_sequence: bool = False,
    static_group: bool = False,
) -> ConsensusAdvice:
    """Recommend a consensus strategy for a number of agents.

    No strategy is needed if there are at most two agents, or if `one_machine`, `fixed_sequence` or
    `static_group` is set. That does not apply if agents may lie, or if `tolerate` requires voters.

    Args:
        faults: "crash" if agents only stop, "byzantine" if they may also lie. Defaults to "crash".
        consistency: "strong" if all agents must see decisions in the same order, "eventual" if it
            is enough that they converge, "mixed" for strong decisions and eventual messages.
            Defaults to "strong".
        tolerate: How many voters may fail at once. By default, the number of agents decides.
        on_partition: What matters more during a network partition, consistent or available.
        independent: Whether groups of agents may decide their own matters.
        one_machine: Whether all agents run on one machine.
        fixed_sequence: Whether the agents work in an order that is known in advance.
        static_group: Whether members and roles never change.

    Raises:
        InvalidInput: No strategy meets the requirements (`unsatisfiable-requirements`).
            `error.facts["possible"]` lists alternatives.
        InvalidOption: An argument is not valid.
    """
    flags = (independent, one_machine, fixed_sequence, static_group)
    needs = ConsensusRequirements(agents, faults, consistency, tolerate, on_partition, *flags)
    check_requirements(needs)
    if faults == "byzantine":
        return _byzantine(needs)
    is_simple = {
        "two-agents": agents < VOTERS_MIN,
        "one-machine": one_machine,
        "fixed-sequence": fixed_sequence,
        "static-group": static_group,
    }
    wants_voters = tolerate and consistency != "eventual"
    for rule, applies in is_simple.items():
        if applies and not wants_voters:
            return _none(needs, rule)
    if consistency == "eventual":
        return _gossip(needs)
    if consistency == "mixed":
        return _hybrid(needs, "mixed", "a few voters decide, all other messages spread by gossip")
    return _strong(needs)


def _strong(needs: ConsensusRequirements) -> ConsensusAdvice:
    """Chooses a strongly consistent strategy based on the number of agents."""
    if needs.independent and needs.agents >= 2 * voter_count(needs.agents, needs.tolerate or 1):
        return _hierarchical(
            needs, "independent-groups", "groups may decide alone, so no decision needs all agents"
        )
    if needs.agents <= SINGLE_LEADER_MAX:
        return _raft(needs)
    if needs.agents < HIERARCHY_MIN:
        reasons = f"beyond {SINGLE_LEADER_MAX} agents a single leader has too many to notify"
        return _hybrid(needs, "large", reasons)
    reasons = f"beyond {HIERARCHY_MIN - 1} agents too many would compete for the same registers"
    return _hierarchical(needs, "very-large", reasons)


# -- Numbers of voters and judges ------------------------------------------------------------------


def voter_count(agents: int, tolerate: int | None) -> int:
    """Returns the recommended number of voting servers, an odd number from 3 to 7.

    Tolerating f crashes takes 2f+1 voters. Without `tolerate`, up to 7 agents get about one voter
    each, and larger fleets get 5. Even numbers bring no benefit: 4 voters tolerate one crash, just
    as 3 do.
    """
    if tolerate is not None:
        return max(VOTERS_MIN, 2 * tolerate + 1)
    if agents > VOTERS_MAX:
        return VOTERS_DEFAULT
    return max(VOTERS_MIN, agents if agents % 2 else agents - 1)


def judge_count(agents: int, tolerate: int | None) -> int:
    """Returns the number of judges, which is 3f+1 if f judges may lie."""
    if tolerate is not None:
        faulty = max(1, tolerate)
    elif agents <= BYZANTINE_MAX:
        faulty = (agents - 1) // 3
    else:
        faulty = 3  # Tolerate three faulty judges, which requires 3 * 3 + 1 = 10 judges.
    return 3 * faulty + 1


def _advice(
    needs: ConsensusRequirements, strategy: str, rule: str, **sizes: Any
) -> ConsensusAdvice:
    usual: dict[str, Any] = {
        "voters": 0,
        "quorum": 0,
        "tolerates": 0,
        "groups": 1,
        "group_size": needs.agents,
    }
    return ConsensusAdvice(
        strategy, rule, needs.agents, needs.faults, needs.consistency, **usual | sizes
    )


def _majority(needs: ConsensusRequirements, *, group_size: int = 0) -> dict[str, Any]:
    """Returns the voter count, quorum and fault tolerance of a group that decides by majority."""
    voters = voter_count(group_size or needs.agents, needs.tolerate)
    return {
        "voters": voters,
        "quorum": voters // 2 + 1,
        "tolerates": (voters - 1) // 2,
    }


def _none(needs: ConsensusRequirements, rule: str) -> ConsensusAdvice:
    return _advice(
        needs,
        "none",
        rule,
        reasons=(_NONE_NEEDED[rule],),
        limitations=(
            (
                "Nothing is decided while Redis is down, and its failover can lose the latest "
                "decisions. If that matters, ask again with tolerate 1."
            ),
            "An agent that lies is not detected.",
        ),
        setup=setup_commands.queue_only(),
    )


def _raft(needs: ConsensusRequirements) -> ConsensusAdvice:
    sizes = _majority(needs)
    return _advice(
        needs,
        "raft",
        "small" if needs.agents <= VOTERS_MAX else "medium",
        **sizes,
        reasons=(
            "agents may crash but do not lie, and all see one order of decisions",
            f"a majority of {sizes['voters']} voters decides; {sizes['tolerates']} may stop",
            "the voters are the members of etcd, 3 to 7 whatever the size of the fleet",
        ),
        limitations=(_CRASHES_ONLY, _PARTITIONED, _TASKS_STAY),
        setup=setup_commands.store(sizes["voters"]) + setup_commands.fleet(),
    )


def _gossip(needs: ConsensusRequirements) -> ConsensusAdvice:
    reasons = ["agents only have to converge: each notifies a few others in each round"]
    if VOTERS_MIN <= needs.agents <= SINGLE_LEADER_MAX:
        reasons.append(
            f"gossip pays off from about {SINGLE_LEADER_MAX} agents; for fewer, use the bus"
        )
    return _advice(
        needs,
        "gossip",
        "eventual",
        tolerates=needs.agents - 1,
        reasons=tuple(reasons),
        limitations=(
            "No order of decisions, no lock, no leader: two agents may act on different data.",
            "The time to reach all agents is not guaranteed, so measure it.",
            "False messages spread as well.",
        ),
        setup=setup_commands.fleet(gossip=True),
    )


def _byzantine(needs: ConsensusRequirements) -> ConsensusAdvice:
    judges = judge_count(needs.agents, needs.tolerate)
    faulty = (judges - 1) // 3
    is_committee = needs.agents > BYZANTINE_MAX
    reasons = [f"agents may lie: {judges} judges outvote {faulty}, by 3f+1, with signed votes"]
    limitations = [
        f"More than {faulty} liars among the judges, or stolen keys, break it.",
        "It makes progress only while messages arrive in time, but stays correct otherwise.",
        "It does not make answers right: agents that are wrong in the same way agree.",
    ]
    if is_committee:
        reasons.append(
            f"beyond {BYZANTINE_MAX} agents all votes would be too many: the others hear of a "
            "verdict by gossip, and check its certificate"
        )
        limitations.append("Agents outside the group have no vote.")
    if needs.consistency == "eventual":
        reasons.append("eventual consistency is not enough: without a vote nobody can detect a lie")
    return _advice(
        needs,
        "hybrid" if is_committee else "byzantine",
        "byzantine-committee" if is_committee else "byzantine",
        voters=judges,
        quorum=2 * faulty + 1,
        tolerates=faulty,
        reasons=tuple(reasons),
        limitations=tuple(limitations),
        setup=setup_commands.judges(faulty)
        + (setup_commands.fleet(gossip=True) if is_committee else ()),
    )


def _hybrid(needs: ConsensusRequirements, rule: str, reason: str) -> ConsensusAdvice:
    sizes = _majority(needs)
    return _advice(
        needs,
        "hybrid",
        rule,
        **sizes,
        reasons=(
            reason,
            f"{sizes['voters']} voters decide by majority, of which {sizes['tolerates']} may stop",
            "members and broadcast decisions spread by gossip",
        ),
        limitations=(
            _CRASHES_ONLY,
            _PARTITIONED,
            "An agent may act on an outdated decision that it heard: it has to send its epoch.",
            _TASKS_STAY,
        ),
        setup=setup_commands.store(sizes["voters"]) + setup_commands.fleet(gossip=True),
    )


def _hierarchical(needs: ConsensusRequirements, rule: str, reason: str) -> ConsensusAdvice:
    groups = max(2, ceil(needs.agents / GROUP_SIZE))
    size = ceil(needs.agents / groups)
    sizes = _majority(needs, group_size=needs.agents // groups)
    voters = sizes["voters"]
    return _advice(
        needs,
        "hierarchical",
        rule,
        **sizes,
        groups=groups,
        group_size=size,
        reasons=(
            reason,
            f"{groups:,} groups of up to {size} have their own leaders, registers and logs",
            f"a top group on {voters} voters makes decisions for all groups",
            "groups share these voters; a group that must work without them needs its own",
        ),
        limitations=(
            _CRASHES_ONLY,
            "No order between decisions of different groups, unless the top group made it.",
            f"A group that has lost more than {sizes['tolerates']} of its voters decides nothing.",
            _TASKS_STAY,
        ),
        setup=setup_commands.store(voters)
        + setup_commands.groups(voters)
        + setup_commands.fleet(gossip=needs.agents > SINGLE_LEADER_MAX),
    )
