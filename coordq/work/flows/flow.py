"""Flow: a graph of tasks that is built in Python and submitted as a whole.

    flow = Flow("audit")
    files = flow.task("list_files", {"repository": url})
    checked = flow.map("check", over=files["changed"], into="file")
    report = checked.reduce("summarize", into="findings")
    deep = flow.task("deep_audit", {"report": report}, when="quality_score < 0.8",
                     fallback=[("quick_audit", {"report": report})])
    flow.on_failure("page_somebody", {"flow": "audit"})
    handle = client.flows.run(flow)

Passing a node as an argument passes its result and adds an edge. Nothing is sent to Redis until the
flow is run. A mistake immediately raises InvalidFlow with the node's key. `Flow` only collects a
`NodeSpec` for each node; `compiler.py` validates the graph as a whole.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields
from typing import Any, Final, Unpack

from coordq.base.durations import Duration
from coordq.base.json_fields import read_json
from coordq.base.names import check_name
from coordq.work.flows.compiler import FlowCompiler
from coordq.work.flows.condition_parser import Condition, all_of, parse
from coordq.work.flows.copying import copy_nodes
from coordq.work.flows.edges import (
    EdgeBuilder,
    EdgeOptions,
    check_key,
    check_owner,
    links,
    set_condition,
)
from coordq.work.flows.model import CompiledFlow, inherit_on_full_force, inherit_tenant, refuse
from coordq.work.flows.node import (
    ERROR,
    EdgeSpec,
    FirstResult,
    Link,
    Node,
    NodeGroup,
    NodeResult,
    NodeSpec,
    all_inputs_of,
    is_placeholder,
)
from coordq.work.flows.synthesis_node import synthesis_args
from coordq.work.flows.task_validation import CheckedTask, CheckedTaskBuilder
from coordq.work.flows.typed_options import (
    CallbackNodeOptionsDict,
    FlowDefaultsDict,
    JoinNodeOptionsDict,
    MapNodeOptionsDict,
    NodeOptionsDict,
    NodeStartOptionsDict,
)
from coordq.work.tasks.options.builtin_names import APPROVAL, EXPAND, SIGNAL, SYNTHESIZE, TIMER
from coordq.work.tasks.options.model import merge_options
from coordq.work.tasks.options.values import to_seconds

EDGE_OPTIONS: Final = tuple(field.name for field in fields(EdgeOptions))
"""Names of the options that say when a task may start, not how it runs."""

ABOUT_MAX: Final = 10_000
"""The maximum length of a flow's description, and of all its labels together, in characters."""
TTL_S: Final = 3600
Task = Any
"""A task name, or a function decorated with @agent.task."""


class Flow:
    """A graph of tasks that is being built.

    A flow can have 100,000 tasks. Options that a task or its agent declares take precedence over
    the flow's defaults.

    A flow is accepted as a whole or not at all, so a node cannot have `id`, `at`, `unique` or
    `on_full`. A node's `total_timeout` counts from the start of the flow, and its `expires` and
    `delay` from the end of its parents.

    Args:
        name: The name of the flow. Several flows may have the same name.
        ttl: How long the flow and its tasks are kept after the flow ends. A flow that has failed,
            or has a dead letter, stays until it is retried or deleted, or its dead letters are.
        description: A human-readable description.
        labels: Free-form string metadata, by name.
        **options: Defaults for all tasks, as in coordq.TaskOptionsDict.

    Raises:
        InvalidInput: A name is not valid (`invalid-name`).
        InvalidFlow: The flow would not be valid.
        InvalidOption: An option is not valid.
    """

    ERROR = ERROR
    """A placeholder in a fallback's arguments that receives the failed task's error."""

    def __init__(
        self,
        name: str,
        *,
        ttl: Duration = TTL_S,
        description: str = "",
        labels: Mapping[str, str] | None = None,
        **options: Unpack[FlowDefaultsDict],
    ) -> None:
        self.name = check_name("flow", name)
        self._tasks = CheckedTaskBuilder(name, options)
        self._specs: dict[Node, NodeSpec] = {}
        self._keys: dict[str, Node] = {}
        self._last_numbers: dict[str, int] = {}
        """Maps a base name to the last number that was appended to it to form a unique key."""
        self._map_keys: set[str] = set()
        self._numbered: set[str] = set()
        """The prefixes of all numbered keys, such as "audit" for "audit.3"."""
        self.ttl_s = math.ceil(to_seconds("ttl", ttl))
        self.about = new_metadata(name, description, labels)

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys of all nodes."""
        return tuple(self._keys)

    def _is_dynamic_map(self, node: Node) -> bool:
        """Returns whether a node is a map over a result, which creates its tasks when it runs."""
        spec = self._specs.get(node)
        return spec is not None and spec.map_args is not None

    def __getitem__(self, key: str) -> Node:
        """Returns the node with this key. Raises InvalidFlow."""
        if key not in self._keys:
            refuse(self.name, str(key), "there is no such node")
        return self._keys[key]

    def __contains__(self, key: object) -> bool:
        return key in self._keys

    def __iter__(self) -> Iterator[Node]:
        return iter(self._specs)

    def __len__(self) -> int:
        return len(self._specs)

    def __repr__(self) -> str:
        return f"<Flow {self.name}: {len(self)} node{'' if len(self) == 1 else 's'}>"

    # -- Adding tasks to the flow ------------------------------------------------------------------

    def task(
        self,
        task: Task,
        /,
        args: Mapping[str, Any] | None = None,
        *,
        key: str | None = None,
        fallback: Any = (),
        **options: Unpack[NodeOptionsDict],
    ) -> Node:
        """Adds a task. Nodes among its arguments become inputs and parents.

        A task runs if at least one of its parents has succeeded and the others were skipped. If all
        were skipped, it is skipped too, so `when` can end a chain early without an error. `branch`
        describes the conditions.

        `on` and `if_failed` apply to all parents. To treat one differently, pass a link, as in
        `after=[payment, newsletter.link(if_failed="continue")]`. The end of a parent has this
        effect:

        - With `on="success"`, the task runs if the parent has succeeded. `if_failed` decides if the
          parent has failed or was cancelled explicitly.
        - With `on="failure"`, the task runs if the parent has failed. It is skipped if the parent
          has succeeded, was skipped or was cancelled explicitly.
        - With `on="always"`, the task runs in each case, and so do the nodes after it. Once it has
          succeeded, it does not run again when you retry the flow. Use a callback for a clean-up
          that has to.

        To pass the failure to a fallback, give it arguments such as `("explain", {"error":
        Flow.ERROR})`. Fallbacks are skipped if the task succeeds, and never run before its parents
        have ended. If the task's `total_timeout` passes while it still waits for them, it fails and
        its fallbacks are cancelled.

        Args:
            key: The node's name in the flow. By default the task name, with a number appended if
                that key is taken.
            fallback: What to run instead if the task fails with no retries left: a task, a (task,
                args) pair, a node, or a list of these, tried in order. A fallback without arguments
                gets the task's arguments.
            **options: As in coordq.TaskOptionsDict.

        Keyword Args:
            after (Node | list): The task's parents, which are nodes, groups and `node.link(...)`s.
            on (str): The parents' outcome that lets the task run: success (default), failure or
                always. With always, a failure of a parent still fails the flow, unless this task
                takes the error as an argument or has if_failed="continue".
            if_failed (str): What happens when a parent fails: fail (the task is cancelled), skip,
                or continue (it runs and gets null for the result).
            when (str): A condition on the result of `of`. If it does not hold, the task is skipped.
            unless (str): A condition that skips the task if it holds.
            of (Node): The parent whose result the condition reads. By default the first.
            need (int): How many parents must succeed. Failures of the others are ignored.
            first (int): Like `need`, but the task starts without waiting for the other parents.
            cancel_losers (bool): With `first`, cancel the other parents when the task starts.
            delay (float): Seconds between the end of the parents and the start.

        Raises:
            InvalidFlow: The flow would not be valid.
            InvalidArguments: The arguments do not match the handler's signature.
            InvalidOption: An option is not valid.
            InvalidInput: A name is not valid (`invalid-name`).
        """
        edge_options, task_options = _split_options(options)
        checked = self._tasks.check(self._label(key, task), task, args, task_options)
        node = self._add_node(checked, key, edge_options)
        self._add_fallbacks(node, fallback, args)
        return node

    def map(
        self,
        task: Task,
        /,
        over: Iterable[Any] | Node | NodeResult,
        args: Mapping[str, Any] | None = None,
        *,
        into: str | None = None,
        key: str | None = None,
        **options: Unpack[MapNodeOptionsDict],
    ) -> NodeGroup:
        """Adds a task for each item of a list, or of a list that a parent will return.

        A list that a parent returns can have up to 10,000 items.

        The list may be empty. `reduce` then gets `[]`, and whatever comes after the map still waits
        for the map's own parents. The flow shows such a map as one node, such as `pack.empty`,
        which needs no worker. The same holds for an empty group or chain.

        Args:
            args: Arguments that all tasks share. The tasks' keys are "audit.0", "audit.1", ...
            into: The parameter that receives the item. If omitted, each item must be a mapping of
                arguments.
            **options: As for `task`, applied to each task. For a list that a parent returns,
                options such as `after` say when the tasks are created.
        """
        label = self._label(key, task)
        if isinstance(over, Node | NodeResult):
            return self._dynamic_map(task, over, args, into=into, key=key, options=options)
        if isinstance(over, FirstResult | str | bytes | Mapping) or not isinstance(over, Iterable):
            refuse(self.name, label, f"over={over!r:.60} is neither a list nor a node")
        prefix = self._map_key(key, task)
        nodes = []
        for index, item in enumerate(over):
            item_args = self._map_item_args(prefix, item, args, into)
            nodes.append(self.task(task, item_args, key=f"{prefix}.{index}", **options))
        if nodes:
            return NodeGroup(self, nodes)
        # There are no items, so the map becomes a placeholder node. If `over` is an empty group,
        # pass it to that node as an argument. That keeps the order: nodes after this map still wait
        # for the nodes before `over`.
        if isinstance(over, NodeGroup):
            args = self._map_item_args(prefix, over, args, into or "item")
        return self._empty_group(prefix, options, args)

    def _empty_group(self, name: str, options: Mapping[str, Any], args: Any = None) -> NodeGroup:
        """Returns a group without tasks, which is represented in the graph by a placeholder node.

        The placeholder gets the edges that the group's tasks would have had, and succeeds as soon
        as it may start. So in `a -> empty group -> b`, `b` still waits for `a` and is affected if
        `a` fails.
        """
        key = self._unused_key(f"{name}.empty")
        edge_options, task_options = _split_options(options)
        fallbacks = as_list(task_options.get("fallback", ()), tuples=False)
        if any(isinstance(fallback, Node) for fallback in fallbacks):
            refuse(self.name, name, "a node is the fallback of one task: give (task, args) instead")
        placeholder = self._tasks.placeholder(key, args, task_options)
        return NodeGroup(self, [self._add_node(placeholder, key, edge_options, kind="timer")])

    def _map_item_args(self, key: str, item: Any, shared: Any, into: str | None) -> dict[str, Any]:
        """Returns the arguments of one task of a map."""
        if into is not None:
            return {**(shared or {}), into: item}
        if not isinstance(item, Mapping):
            refuse(self.name, key, f"{item!r:.60} is not a mapping of arguments: give into=")
        return {**(shared or {}), **item}

    def _dynamic_map(
        self, task: Any, over: Any, args: Any, *, into: str | None, key: str | None, options: Any
    ) -> NodeGroup:
        """Adds a node that creates a map's tasks once the list exists. See `dynamic_map.py`."""
        label = self._label(key, task)
        if options.pop("fallback", ()):
            refuse(self.name, label, "a map over a result has no fallback: give its tasks retries")
        edge_options, task_options = _split_options(options)
        item_task = self._tasks.check(label, task, args, task_options, deferred=into or "*")
        shared = {
            "queue": item_task.template.spec.queue,
            "priority": item_task.template.spec.priority,
            "tenant": item_task.template.spec.tenant or None,
        }
        if item_task.hooks and task.handler.hooks.overrides("after_enqueue"):
            # The node that creates the map's tasks also runs their `after_enqueue` hook. That node
            # must therefore run on a worker that has the task's code. For this kind of node,
            # `can_serve` reads the role as the name of a task that the worker must have.
            shared["role"] = task.name
        template, _ = self._tasks.template(label, EXPAND, shared)
        template = inherit_on_full_force(template, item_task.template.on_full)
        inputs = {"over": over.result if isinstance(over, Node) else over}
        # The `expander` node creates one task per item, and those tasks start immediately. So make
        # the expander wait for every node whose result those tasks need.
        awaited = (*all_inputs_of(item_task.inputs), *item_task.also_awaited)
        expander = CheckedTask(EXPAND, template, 0, b"{}", inputs, awaited, item_task.hooks)
        node = self._add_node(expander, self._map_key(key, task, dynamic=True), edge_options)
        spec = self._specs[node]
        spec.map_inputs = item_task.inputs
        spec.map_args = {
            "key": node.key,
            "spec": item_task.template.spec_line,
            "delay_ms": item_task.delay_ms,
            "args": read_json(item_task.args),
            "into": into,
        }
        return NodeGroup(self, (), over=node)

    def join(
        self,
        task: Task,
        /,
        of: Any,
        args: Mapping[str, Any] | None = None,
        *,
        into: str | None = None,
        **options: Unpack[JoinNodeOptionsDict],
    ) -> Node:
        """Adds a task after several nodes; with `into` it gets the list of their results, in order.

        With `first`, the list has None for each result that is still missing.

        Args:
            of: A group or a list of nodes.
            **options: As for `task`, such as `need` and `first`.
        """
        if into is None:
            options["after"] = [*as_list(of), *as_list(options.get("after", ()))]
            return self.task(task, args, **options)
        return self.task(task, {**(args or {}), into: of}, **options)

    def synthesize(
        self,
        key: str,
        /,
        of: Any,
        *,
        same: str = "json",
        at_least: int | None = None,
        **options: Unpack[NodeStartOptionsDict],
    ) -> Node:
        """Adds a node that compares other nodes' answers with `coordq.synthesize`.

        An agent that fails or is cancelled is silent, and counts as asked. A node that the flow has
        skipped was not asked, so it does not count against a majority. The result is a dictionary
        with these fields:

        - `majority`: The answer of more than half of the agents that were asked, or None.
        - `agree`: How many agents gave that answer.
        - `unanimous`: Whether all that were asked gave the same answer.
        - `opinions`: The groups of equal answers, with their `value`, `agents` and `evidence`. The
          largest comes first.
        - `asked`, `answered`: How many agents were asked, and how many answered.
        - `silent`: The agents that failed or were cancelled.
        - `voters`, `warnings`: What the agents have said about themselves, and what they all have
          in common. Agents that use the same model tend to make the same mistakes.

        An agent can return `{"value": ..., "evidence": [...]}` to keep its sources with its vote.
        It can add its own confidence under `about`, which is kept but never affects the vote. The
        memory accepts the result as it is.

        Args:
            key: The name of the node in the flow.
            of: A group or a list of nodes. Each counts as an agent, named by its key. If a node
                returns {"value": ..., "role": ..., "owner": ..., "model": ...}, then `value` is its
                answer. The other fields appear in the result's `voters`, and `warnings` lists those
                that all agents share.
            same: How answers are compared: json, or casefold for strings. Defaults to "json".
            at_least: The node fails if fewer agents answer; 1 by default.
            **options: As for `task`.
        """
        args, inputs = synthesis_args(self.name, check_key(self.name, key), of, same, at_least)
        edge_options, task_options = _split_options(options)
        checked = self._tasks.builtin(key, SYNTHESIZE, args, inputs, task_options)
        return self._add_node(checked, key, edge_options)

    def chain(self, *parts: Any, into: str | None = None, **options: Any) -> NodeGroup:
        """Runs nodes one after the other. Tasks among the parts are added as nodes.

        Args:
            into: The parameter with which each added task gets the result of the part before it.
            *parts: Nodes, tasks, (task, args) or (task, args, options).
            **options: Options for all added tasks. `after` applies only to the first part.
        """
        if not parts:
            return self._empty_group("chain", options)
        after = options.pop("after", ())
        nodes: list[Node] = []
        for part in parts:
            previous = nodes[-1] if nodes else None
            if isinstance(part, Node):
                self._add_parents(part, previous or after)
                nodes.append(part)
                continue
            task, args, own_options = self._split_task(part)
            inputs = {into: previous} if into is not None and previous is not None else {}
            own_options = {"after": previous or after, **merge_options(options, own_options)}
            nodes.append(self.task(task, {**inputs, **(args or {})}, **own_options))
        return NodeGroup(self, nodes)

    def group(self, *parts: Any, **options: Any) -> NodeGroup:
        """Groups nodes that run in parallel. Tasks are added as nodes, as in `chain`.

        Args:
            *parts: Nodes, groups, tasks, (task, args) or (task, args, options).
            **options: Options for all added tasks. `after` also applies to existing nodes.
        """
        if not parts:
            return self._empty_group("group", options)
        nodes: list[Node] = []
        for part in parts:
            if isinstance(part, NodeGroup):
                # Take the group's nodes. An empty group has a placeholder node instead, so take
                # that too. A map over a task's result cannot be grouped: its nodes do not exist
                # yet, so `*part` raises InvalidFlow.
                existing = [*part, *filter(is_placeholder, part.awaited_nodes)]
            elif isinstance(part, Node):
                existing = [part]
            else:
                task, args, own_options = self._split_task(part)
                nodes.append(self.task(task, args, **merge_options(options, own_options)))
                continue
            for node in existing:
                check_owner(self, self.name, node)
                self._add_parents(node, options.get("after", ()))
            nodes += existing
        return NodeGroup(self, nodes)

    def _add_parents(self, node: Node, after: Any) -> None:
        """Makes the nodes in `after` parents of the existing `node`."""
        for link in links(self, node.key, after):
            on, if_failed = link.on or "success", link.if_failed or "fail"
            self.edge(link.node, node, on=on, if_failed=if_failed, when=link.when)

    # -- Adding edges and branches -----------------------------------------------------------------

    def edge(
        self,
        parent: Node,
        child: Node,
        /,
        *,
        on: str = "success",
        if_failed: str = "fail",
        when: Condition | str | None = None,
    ) -> None:
        """Adds a parent to a node. Raises InvalidFlow."""
        check_owner(self, self.name, child)
        link = Link(parent, on, None if if_failed == "fail" else if_failed, when)
        new = EdgeBuilder(self, child.key, EdgeOptions(after=link)).build()
        edges = self._specs[child].edges
        if edges.get(parent, EdgeSpec()) != EdgeSpec():
            refuse(self.name, child.key, f"it has an edge from {parent.key!r} already")
        edges.update(new)

    def branch(
        self, node: Node, /, *cases: tuple[Condition | str, Any], otherwise: Any = None
    ) -> NodeGroup:
        """Runs the first case whose condition holds for the result of `node`, and skips the others.

        A condition names fields of the result, or `result` for the whole value. It can use
        comparisons, `and`, `or`, `not`, `in` and `len()`. A missing field counts as `null`.

        Conditions look like Python, but are never executed as Python. Redis evaluates them, and
        anything that it does not support is rejected when you build the flow.

        If a condition was added to a running flow, or its parent has hundreds of different
        conditions, the condition may compare at most 100,000 values. Beyond that, its node is
        cancelled with the reason `condition-too-large`, as if its parent had failed.

        Args:
            otherwise: Runs if no condition holds.
            *cases: Pairs of a condition and what to run: a node, a group, or a task as in `chain`.
        """
        negated: list[Condition] = []
        nodes: list[Node] = []
        for expression, target in cases:
            condition = parse(expression) if not isinstance(expression, Condition) else expression
            nodes += self._add_case(node, target, all_of([*negated, condition]))
            negated.append(condition.negated())
        if not negated:
            refuse(self.name, node.key, "a branch needs a case: (condition, what to run)")
        if otherwise is not None:
            nodes += self._add_case(node, otherwise, all_of(negated))
        return NodeGroup(self, nodes)

    def _add_case(self, parent: Node, target: Any, condition: Condition) -> list[Node]:
        check_owner(self, self.name, parent)
        if isinstance(target, NodeGroup) and target.over is not None:
            refuse(
                self.name, target.over.key, "a map over a result cannot be a case: give it when="
            )
        nodes = list(self.group(target).awaited_nodes)
        for node in nodes:
            edge = self._specs[node].edges.setdefault(parent, EdgeSpec())
            set_condition(self, node.key, parent, edge, condition)
        return nodes

    # -- Adding approvals, signals and timers ------------------------------------------------------

    def approval(self, key: str, /, message: str = "", **options: Unpack[NodeOptionsDict]) -> Node:
        """Adds a node that waits for an approval, for example from `coordq approve`.

        Its result is the value that comes with the approval. It fails if it is rejected, or not
        answered within `timeout`. The other options say when it starts, as for `task`.
        """
        if not isinstance(message, str):
            refuse(self.name, key, f"message={message!r:.60} is not a string")
        return self._add_wait(key, APPROVAL, "approval", {"message": message}, options)

    def signal(
        self, name: str, /, *, key: str | None = None, **options: Unpack[NodeOptionsDict]
    ) -> Node:
        """Adds a node that waits for a signal; its result is the value of the signal.

        It fails if no signal comes within `timeout`. The other options are as for `approval`.
        """
        check_name("signal", name)
        node = self._add_wait(key or name, SIGNAL, "signal", {"signal": name}, options)
        self._specs[node].signal = name
        return node

    def timer(self, delay: Duration, /, *, key: str = "timer", **options: Any) -> Node:
        """Adds a node that succeeds `delay` seconds after its parents, with null as its result.

        To put a pause before a single task, give that task a `delay` instead.
        """
        to_seconds("delay", delay, zero=False)
        return self._add_wait(
            self._unused_key(key), TIMER, "timer", {}, {**options, "delay": delay}
        )

    # -- Included flows, callbacks and flow compilation --------------------------------------------

    def include(self, other: Flow, /, *, key: str | None = None, after: Any = ()) -> NodeGroup:
        """Adds copies of all nodes of another flow, with "<its name>." before their keys.

        Returns a group of the copies, which can also be indexed by their original keys. The copies
        keep their options, and inherit this flow's tenant if they have none.

        Args:
            key: The prefix to use instead of the name, so that one flow can be included several
                times.
            after: The parents to give to each copied node that has no parents.
        """
        prefix = key or self._unused_key(
            other.name,
            lambda name: any(f"{name}.{inner_key}" in self._keys for inner_key in other.keys),
        )
        if not other._specs:
            return self._empty_group(prefix, {"after": after})
        copies = copy_nodes(self, prefix, other._specs, tuple(links(self, prefix, after)))
        for spec in copies:
            spec.template = inherit_tenant(spec.template, self._tasks.tenant)
            self._register(spec)
        return NodeGroup(self, [spec.node for spec in copies])

    def on_success(
        self,
        task: Task,
        /,
        args: Mapping[str, Any] | None = None,
        **options: Unpack[CallbackNodeOptionsDict],
    ) -> Node:
        """Adds a callback, a task that runs when the flow succeeds, after all its other tasks.

        The callback may take other nodes' results as arguments. It gets null for a node that was
        skipped, or whose failure was handled. The flow succeeds even if the callback fails.
        """
        return self._callback("success", task, args, options)

    def on_failure(
        self,
        task: Task,
        /,
        args: Mapping[str, Any] | None = None,
        **options: Unpack[CallbackNodeOptionsDict],
    ) -> Node:
        """Adds a callback, a task that runs each time the flow fails, after all its other tasks.

        The flow fails even if the callback succeeds. A flow that is cancelled runs no callback.
        The handler finds the reason in the `cause` of `ctx.client.flows.get(ctx.flow_id)`.

        If you retry the flow, the matching callback runs again when it next ends. A callback that
        has become a dead letter can be retried by itself, and the children that it spawns in that
        retry are not part of the flow.
        """
        return self._callback("failure", task, args, options)

    def returns(self, node: Node, /) -> None:
        """Makes the flow return one node's result instead of a dictionary of results.

        If the node fails, the flow returns the result of its fallback. If the node was skipped, or
        its failure was handled in another way, the flow returns None. Raises InvalidFlow.
        """
        if not isinstance(node, Node):
            refuse(self.name, "", f"it cannot return {node!r:.60}: give one node, such as a join")
        check_owner(self, node.key, node)
        if self.about["returns"]:
            refuse(self.name, node.key, f"the flow returns {self.about['returns']!r} already")
        spec = self._specs[node]
        if spec.callback_on or spec.map_args is not None:
            refuse(
                self.name,
                node.key,
                "neither a callback nor a map can be returned: return a join of it",
            )
        self.about["returns"] = node.key

    def compile(self, shard: int = 0) -> CompiledFlow:
        """Compiles the flow for submission. Each call creates a new flow with new IDs.

        Raises:
            InvalidFlow: The flow is not valid. For a cycle, the error has its path.
            PayloadTooLarge: A node's arguments are too large.
        """
        about = {name: value for name, value in self.about.items() if value}
        return FlowCompiler(self.name, self._specs).compile_flow(about, self.ttl_s, shard)

    def _callback(self, outcome: str, task: Task, args: Any, options: Mapping[str, Any]) -> Node:
        label = self._label(options.get("key"), task)
        for name in (*EDGE_OPTIONS, "fallback"):
            if name in options:
                refuse(self.name, label, f"on_{outcome} has no {name}=: it comes after everything")
        node = self.task(task, args, **options)
        spec = self._specs[node]
        spec.callback_on = outcome
        for parent, edge in spec.edges.items():
            if edge.on != outcome:
                allowed = "results" if outcome == "success" else "errors, such as node.error"
                refuse(
                    self.name, node.key, f"from {parent.key!r} on_{outcome} may take only {allowed}"
                )
            edge.policy = "skip" if outcome == "success" else "ignore"
        return node

    # -- Choosing node keys ------------------------------------------------------------------------

    def _label(self, key: str | None, task: Any) -> str:
        """Returns the name to use in error messages for a node that has no final key yet."""
        return self._tasks.name_of(task) if key is None else check_key(self.name, key)

    def _unused_key(self, name: str, is_used: Callable[[str], bool] | None = None) -> str:
        """Returns `name` if it is free, or else the next free key: `name.2`, `name.3` and so on.

        A map over a task's result reserves `<map key>.<number>` for the tasks that it creates
        later. If `name` is the key of such a map, `name-2`, `name-3` and so on are used instead.
        """
        is_used = is_used or self._keys.__contains__
        key = name
        number = self._last_numbers.get(name, 1)
        while is_used(key):
            number += 1
            key = f"{name}.{number}"
            if self._dynamic_map_of(key) is not None:
                key = f"{name}-{number}"
        self._last_numbers[name] = number
        return key

    def _map_key(self, key: str | None, task: Any, *, dynamic: bool = False) -> str:
        """Reserves and returns a map's key, which is the prefix of its tasks' keys.

        Raises InvalidFlow if another map has the same key.
        """

        def is_used(name: str) -> bool:
            if name in self._map_keys:
                return True
            # A map over a task's result needs `name` for its own node. It also needs "<name>.0",
            # "<name>.1" and so on for the tasks that it creates later.
            return dynamic and (name in self._keys or name in self._numbered)

        if key is None:
            key = self._unused_key(self._label(None, task), is_used)
        if check_key(self.name, key) in self._map_keys:
            refuse(self.name, key, "there is a map with this key already")
        self._map_keys.add(key)
        return key

    def _dynamic_map_of(self, key: str) -> str | None:
        """Returns the key of a map that may create a task with this key at run time, or None."""
        prefix = _without_number(key)
        node = self._keys.get(prefix) if prefix is not None else None
        return prefix if node is not None and node.name == EXPAND else None

    # -- Registering nodes -------------------------------------------------------------------------

    def _add_node(
        self, task: CheckedTask, key: str | None, options: EdgeOptions, *, kind: str = "task"
    ) -> Node:
        """Creates and registers a node, with edges from its parents and inputs."""
        key = self._unused_key(task.name) if key is None else check_key(self.name, key)
        node = Node(self, key, task.name, kind)
        builder = EdgeBuilder(self, key, options)
        edges = builder.build([*all_inputs_of(task.inputs), *task.also_awaited])
        spec = NodeSpec(node, task.template, task.args, task.inputs, task.delay_ms, edges)
        spec.hooks = task.hooks
        spec.need = builder.need
        spec.early = options.first is not None
        spec.cancel_losers = options.cancel_losers
        self._register(spec)
        return node

    def _register(self, spec: NodeSpec) -> None:
        """Adds a node to the flow. Raises InvalidFlow if the node's key is taken.

        A map that creates its tasks at run time reserves their keys, such as "audit.0" and
        "audit.1".
        """
        key = spec.node.key
        if key in self._keys:
            refuse(self.name, key, "there is a node with this key already")
        dynamic_map = self._dynamic_map_of(key)
        if dynamic_map is not None:
            refuse(self.name, key, f"a task of the map {dynamic_map!r} will have this key")
        if spec.node.name == EXPAND and key in self._numbered:
            refuse(
                self.name, key, f"this map will have tasks {key}.0, {key}.1, ...: a key is taken"
            )
        prefix = _without_number(key)
        if prefix is not None:
            self._numbered.add(prefix)
        if spec.map_args is not None:
            self._map_keys.add(key)
        self._keys[key] = spec.node
        self._specs[spec.node] = spec

    def _add_wait(
        self, key: str, name: str, kind: str, args: Any, options: Mapping[str, Any]
    ) -> Node:
        """Adds an approval, signal or timer node. These nodes need no handler."""
        edge_options, task_options = _split_options(options)
        check_key(self.name, key)
        template, delay_ms = self._tasks.template(key, name, task_options)
        task = CheckedTask(name, template, delay_ms, self._tasks.dump(name, args), {})
        return self._add_node(task, key, edge_options, kind=kind)

    # -- Adding fallback tasks ---------------------------------------------------------------------

    def _add_fallbacks(self, node: Node, fallbacks: Any, args: Any) -> None:
        """Chains fallbacks to a node, so that each runs if the previous one fails."""
        failed = node
        for part in as_list(fallbacks, tuples=False):
            fallback = part if isinstance(part, Node) else self._fallback(node, failed, part, args)
            self._connect_fallback(failed, fallback)
            failed = fallback

    def _fallback(self, node: Node, failed: Node, part: Any, args: Any) -> Node:
        """Creates and registers a fallback node for `node`.

        Args:
            failed: The node whose failure starts the fallback: `node` or its previous fallback.
        """
        task, own_args, options = self._split_task(part)
        options = dict(options)
        key = options.pop("key", None) or self._unused_key(f"{node.key}.fallback")
        for name in EDGE_OPTIONS:
            if name in options:
                refuse(self.name, key, f"a fallback has no {name}=: it runs if its task fails")
        fallback_args = args if own_args is None else own_args
        checked = self._tasks.check(key, task, fallback_args, options, error_of=failed)
        fallback = Node(self, check_key(self.name, key), checked.name)
        spec = NodeSpec(fallback, checked.template, checked.args, checked.inputs, checked.delay_ms)
        spec.hooks = checked.hooks
        self._register(spec)
        return fallback

    def _connect_fallback(self, node: Node, fallback: Node) -> None:
        check_owner(self, node.key, fallback)
        spec = self._specs[fallback]
        if spec.fallback_of is not None:
            refuse(self.name, fallback.key, f"it is a fallback of {spec.fallback_of.key!r} already")
        if spec.callback_on or spec.map_args is not None:
            refuse(self.name, fallback.key, "neither a callback nor a map can be a fallback")
        self._specs[node].fallback = fallback
        spec.fallback_of = node

    def _split_task(self, part: Any) -> tuple[Any, Any, Mapping[str, Any]]:
        """Splits `task`, `(task, args)` or `(task, args, options)`."""
        match part:
            case (task,) | (task, None) | (task, None, None):
                return task, None, {}
            case (task, Mapping() as args):
                return task, args, {}
            case (task, (Mapping() | None) as args, Mapping() as options):
                return task, args, options
            case tuple() | list():
                refuse(
                    self.name,
                    "",
                    f"{part!r:.80}: give a task, (task, args), or (task, args, options)",
                )
        return part, None, {}


def _split_options(options: Mapping[str, Any]) -> tuple[EdgeOptions, dict[str, Any]]:
    """Splits a node's options into edge options and task options."""
    task_options = dict(options)
    about_edges = {name: task_options.pop(name) for name in EDGE_OPTIONS if name in options}
    return EdgeOptions(**about_edges), task_options


def as_list(value: Any, *, tuples: bool = True) -> Iterable[Any]:
    """Returns a list unchanged, and wraps any other value in a one-item sequence.

    Args:
        tuples: Whether to treat a tuple as a list, rather than as one value such as (task, args).
    """
    kinds = (list, tuple) if tuples or value == () else (list,)
    return value if isinstance(value, kinds) else (value,)


def _without_number(key: str) -> str | None:
    """Returns the key without the number at its end: "audit" for "audit.3".

    Returns None if the key has no number.
    """
    prefix, _, number = key.rpartition(".")
    return prefix if prefix and number.isdecimal() and str(int(number)) == number else None


def new_metadata(name: str, description: Any, labels: Any) -> dict[str, Any]:
    """Returns the metadata of a new flow. Raises InvalidFlow."""
    if not isinstance(description, str) or len(description) > ABOUT_MAX:
        refuse(name, "", f"description: give a string of at most {ABOUT_MAX:,} characters")
    advice = f"labels: give a dict of strings, at most {ABOUT_MAX:,} characters"
    if not isinstance(labels, Mapping | None):
        refuse(name, "", advice)
    pairs = dict(labels or {})
    texts = [*pairs, *pairs.values()]
    if not all(isinstance(text, str) for text in texts) or sum(map(len, texts)) > ABOUT_MAX:
        refuse(name, "", advice)
    return {"description": description, "labels": pairs, "returns": ""}
