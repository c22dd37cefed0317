"""The keyword arguments of a flow's methods, for type checkers. `Flow.task` explains them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

from coordq.work.tasks.options.typed import CommonOptionsDict

if TYPE_CHECKING:
    from coordq.work.flows.condition_parser import Condition
    from coordq.work.flows.node import Link, Node, NodeGroup


class FlowDefaultsDict(CommonOptionsDict, total=False):
    """The options that a flow can give to all its tasks."""

    assignee: str


class NodeStartOptionsDict(FlowDefaultsDict, total=False):
    """The options of a task, and those that say when its node may start."""

    after: Node | Link | Sequence[Node | Link | NodeGroup] | set[Node]
    on: Literal["success", "failure", "always"] | None
    if_failed: Literal["fail", "skip", "continue"] | None
    when: Condition | str | None
    unless: Condition | str | None
    need: int | None
    first: int | None
    cancel_losers: bool


class NodeOptionsDict(NodeStartOptionsDict, total=False):
    """The options of `Flow.task`. Methods with a parameter `of` of their own cannot use these."""

    of: Node | None


class MapNodeOptionsDict(NodeOptionsDict, total=False):
    """The options of `Flow.map`."""

    fallback: Any


class JoinNodeOptionsDict(NodeStartOptionsDict, total=False):
    """The options of `Flow.join`."""

    key: str | None
    fallback: Any


class CallbackNodeOptionsDict(FlowDefaultsDict, total=False):
    """The options of `Flow.on_success` and `Flow.on_failure`."""

    key: str | None
