"""Finds out which agents could run a task, when several agents declare the same task name.

The task takes its options from only one of these declarations. But any of the agents that has the
required role and capabilities may run the task, since a worker can serve any queue.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from coordq.interfaces.policy.tokens import permission_denied
from coordq.work.tasks.catalog.declared_options import ROUTING_OPTIONS, Declaration, choose
from coordq.work.tasks.catalog.model import TaskDefinition
from coordq.work.tasks.options.model import DEFAULTS, merge_options
from coordq.work.tasks.options.table import TaskOptions

if TYPE_CHECKING:
    from coordq.fleet.agents.directory import AgentView

SPENDING_OPTIONS: Final = ("budget", "limits", "cost")


def read_routing(options: Mapping[str, Any]) -> TaskOptions:
    """Extracts and validates the options that select agents. Raises InvalidInput."""
    return DEFAULTS.merge(**{name: options[name] for name in options.keys() & ROUTING_OPTIONS})


def requirements_in(routing: TaskOptions) -> list[str]:
    """Returns the names of the options, such as `role`, that restrict who may run this task."""
    return [name for name in ("assignee", "role", "capabilities") if getattr(routing, name)]


def fits(agent: AgentView | TaskDefinition | Declaration, routing: TaskOptions) -> bool:
    """Returns whether an agent has the name, role and capabilities that a call requires."""
    name = agent.agent if isinstance(agent, TaskDefinition | Declaration) else agent.name
    if routing.assignee not in {"", name}:
        return False
    return routing.role in {"", agent.role} and set(routing.capabilities) <= set(agent.capabilities)


def other_runners(
    declarations: Sequence[Declaration], options: Mapping[str, Any]
) -> list[Declaration]:
    """Returns the declarations of the other agents that could also run a task.

    Several agents may declare the same task name, and `choose` selects one declaration for a call.
    The result lists the remaining agents that match the call's agent, role and capabilities.
    """
    if len(declarations) <= 1:
        return []
    chosen = choose(declarations, options)
    routing = read_routing(merge_options(chosen.options, options))
    return [other for other in declarations if other.agent != chosen.agent and fits(other, routing)]


def check_choice(
    name: str, declarations: Sequence[Declaration], options: Mapping[str, Any]
) -> None:
    """Rejects a call that could bypass an agent's declared budget, limits or cost.

    For example, agents A and B declare the same task name, but only B declares a budget. If the
    call gets A's options and B then runs the task, B's budget would not apply.
    """
    for other in other_runners(declarations, options):
        chosen = choose(declarations, options)
        # Always allow the first declaration's options. They are the default for this task name, so
        # the caller gains nothing by choosing them.
        if chosen is declarations[0]:
            return
        for option in SPENDING_OPTIONS:
            if option in other.options and other.options[option] != chosen.options.get(option):
                raise permission_denied(
                    f"Several agents could run this call of {name!r}, and one would do so without "
                    f"its {option!r}. Require a role or a capability that only one of them has.",
                    option=option,
                )
