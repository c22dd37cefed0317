"""`coordq consensus`: the list of its commands."""

from __future__ import annotations

from typing import Final

from coordq.interfaces.cli.click_base import CommandSpec, LazyGroup, Sections
from coordq.interfaces.cli.coordination.consensus_option import consensus_option

_VOTERS: Final = "coordination.consensus_voters"
_MEMBERS: Final = "coordination.consensus_members"
_DATA: Final = "coordination.consensus_data"
SECTIONS: Final[Sections] = {
    "Run voters": {
        "dev": CommandSpec(
            _VOTERS, "Run three voters on this machine for development, and print their address."
        ),
        "up": CommandSpec(_VOTERS, "Run one voter on this machine, until Ctrl-C or SIGTERM."),
        "init": CommandSpec(_VOTERS, "Make a store of the empty voters in a quorum:// address."),
    },
    "The voters of a store": {
        "status": CommandSpec(
            _MEMBERS, "Show whether the store can decide, and what to do about failed voters."
        ),
        "members": CommandSpec(_MEMBERS, "List the voters; this needs no majority."),
        "add": CommandSpec(_MEMBERS, "Add a voter, which catches up before it votes."),
        "replace": CommandSpec(_MEMBERS, "Replace a voter by one that catches up before it votes."),
        "remove": CommandSpec(_MEMBERS, "Remove voters, by a decision of the present majority."),
    },
    "Keys, logs and leaders": {
        "get": CommandSpec(_DATA, "Print the value of a key; with --json also its version."),
        "set": CommandSpec(_DATA, "Set the value of a key."),
        "delete": CommandSpec(_DATA, "Delete a key."),
        "list": CommandSpec(_DATA, "List the keys that begin with a prefix, or all."),
        "watch": CommandSpec(_DATA, "Print version and value of a key, now and when it changes."),
        "log": CommandSpec(_DATA, "Append to an ordered log, read it, and trim it."),
        "leader": CommandSpec(_DATA, "Show the last winner of an election, and its epoch."),
    },
    "Planning": {
        "advise": CommandSpec(
            "agents.advise", "Recommend a consensus strategy for a number of agents."
        ),
    },
}

consensus_command = LazyGroup(
    "consensus",
    sections=SECTIONS,
    no_args_is_help=True,
    help="Run voters, and use the keys, logs and leaders of a consensus store.",
    epilog="None of these needs the Redis of the queue. Exit codes: 3 no such key or leader, 4 no "
    "majority or an unknown outcome, 5 a conflict or another refusal.",
)
consensus_option(consensus_command)
