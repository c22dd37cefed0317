"""`coordq fleet`: the group of its commands."""

from __future__ import annotations

from typing import Final

from coordq.interfaces.cli.click_base import CommandSpec, LazyGroup

SECTIONS: Final = {
    "All workers of the namespace": {
        "status": CommandSpec(
            "workers.fleet_state", "Show the leader, the health of the workers, and the mode."
        ),
        "workers": CommandSpec("workers.workers", "List, drain and stop workers."),
        "ping": CommandSpec("workers.fleet_state", "Measure the round trip to every agent."),
        "forget": CommandSpec(
            "workers.fleet_state", "Remove a dead worker, and release its tasks."
        ),
        "expected-size": CommandSpec(
            "workers.fleet_state", "Set how many workers the fleet should have."
        ),
        "read-only": CommandSpec(
            "workers.fleet_state", "Stop or resume all new work of the fleet."
        ),
        "lease-mode": CommandSpec(
            "workers.fleet_state", "Elect leaders in Redis again, without the consensus store."
        ),
    },
    "Groups of workers on one machine": {
        "init": CommandSpec("system.init", "Create a project with workers."),
        "up": CommandSpec(
            "workers.fleet_groups", "Run groups of workers, and restart those that crash."
        ),
        "scale": CommandSpec("workers.fleet_groups", "Set the number of workers in a group."),
        "restart": CommandSpec("workers.fleet_groups", "Restart the workers of one or all groups."),
        "drain": CommandSpec(
            "workers.fleet_groups", "End the workers of one or all groups after their tasks."
        ),
        "down": CommandSpec("workers.fleet_groups", "End a fleet after its running tasks."),
    },
    "Communication between agents": {
        "topology": CommandSpec("agents.topology", "Set which agents may talk to each other."),
        "breaker": CommandSpec("agents.breaker", "Show and control circuit breakers."),
        "gossip": CommandSpec("coordination.gossip", "See who is alive, without Redis."),
    },
}

fleet_command = LazyGroup(
    "fleet",
    sections=SECTIONS,
    no_args_is_help=True,
    help="Show and control the workers, and run groups of them.",
)
