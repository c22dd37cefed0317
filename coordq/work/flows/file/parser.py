"""Flow files: a flow as YAML or JSON, for the command line.

    name: audit
    options: {queue: audits}             # defaults of all tasks
    tasks:
      list_files:
        args: {repository: "${repository}"}
      check:
        map: {over: list_files.changed, into: file}
      summarize:
        inputs: {findings: check}
        if_failed: continue
      deep_audit:
        inputs: {report: summarize}
        when: quality_score < 0.8
        timeout: 5m
        fallback: [{task: quick_audit, inputs: {report: summarize, why: $error}}]
      ship: {approval: "Ship it?", after: deep_audit}
    returns: summarize
    on_failure: {task: page}

The key of a task is also its name, unless `task` gives another one. Tasks may be in any order.

`inputs` passes the results of other tasks as arguments. `key` is a task's result, and `key.field.0`
is a part of it. `key!` is the task's error. `key?` is its result, or null if it has none. `key=` is
its outcome, as {"ok": ...} or {"error": ...}. `a | b` is the first result that exists. An input can
also be a list of these forms. Inside braces, YAML requires quotes around an input with ? or !.

`summary: {synthesize: [ada, bob]}`, or `{synthesize: {of: ask, same: casefold}}`, compares the
answers of several tasks.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

from coordq.base.file_reader import as_text, as_value
from coordq.base.wording import did_you_mean
from coordq.work.flows.compiler import ordered
from coordq.work.flows.file.values import FieldReader, fill_parameters, read_data, read_text
from coordq.work.flows.file.values import refuse as refuse_file
from coordq.work.flows.flow import EDGE_OPTIONS, TTL_S, Flow, as_list
from coordq.work.flows.model import OUTCOMES, POLICIES
from coordq.work.flows.node import ERROR, FirstResult, Node, NodeGroup, NodeResult
from coordq.work.tasks.options.table import NAMES
from coordq.work.values.ambiguous_values import from_yaml

_FLOW_KEYS: Final = (
    "name", "description", "labels", "ttl", "options", "parameters", "tasks", "returns",
    "on_success", "on_failure",
)  # fmt: skip
_KINDS: Final = ("approval", "signal", "timer", "map", "synthesize")
_TASK_KEYS: Final = ("task", "args", "inputs", "fallback", *_KINDS, *EDGE_OPTIONS, *NAMES)
_FALLBACK_KEYS: Final = ("task", "args", "inputs", "key", *NAMES)
"""The keys allowed in the mapping of a fallback or a callback."""
_LINK_KEYS: Final = ("task", "on", "if_failed", "when")
_MAP_KEYS: Final = ("over", "into")
_SYNTHESIZE_KEYS: Final = ("of", "same", "at_least")
_MARKS: Final = ("?", "!", "=")
_ERROR_INPUT: Final = "$error"
_INPUT_DOTS_MAX: Final = 100


def read_file(path: Path, parameters: Mapping[str, str] | None = None) -> Flow:
    """Reads a flow file; `parameters` are the values of its `${name}`s. Raises InvalidInput."""
    return parse_file(read_text(path), path, parameters)


def parse_file(text: str, path: Path, parameters: Mapping[str, str] | None = None) -> Flow:
    """Parses the text of the flow file at `path`, as `read_file` does."""
    data = read_data(text, path)
    defaults = data.pop("parameters", {})
    if not isinstance(defaults, dict) or not all(isinstance(v, str) for v in defaults.values()):
        refuse_file(path, 'parameters: map names to strings, such as {depth: "2"}')
    filled = fill_parameters(data, {**defaults, **(parameters or {})}, path, size=len(text))
    return _FlowFileParser(path).parse(filled)


def _arguments(data: Any) -> Any:
    """Converts a task's arguments from YAML.

    An unquoted value such as `5` could be a number or a string. The handler's type hint decides
    later.
    """
    if not isinstance(data, dict):
        return as_value(data)
    return {name: from_yaml(value) for name, value in data.items()}


class _FlowFileParser(FieldReader):
    """Builds the flow of one file.

    A `place` is where a value is in the file, such as `tasks.check.map`. Error messages name it.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.tasks: dict[str, dict[str, Any]] = {}
        self.nodes: dict[str, Node | NodeGroup] = {}

    def parse(self, data: dict[str, Any]) -> Flow:
        self.check_keys("", data, _FLOW_KEYS)
        if not isinstance(data.get("name"), str):
            self.refuse("name", "give the flow a name")
        tasks = data.get("tasks")
        if not isinstance(tasks, dict) or not tasks:
            self.refuse("tasks", "write at least one task, by its key")
        self.tasks = {key: self._task(key, value) for key, value in tasks.items()}
        with self.errors_at(""):
            flow = self._empty_flow(data)
        parents = {key: self._parents(key, task) for key, task in self.tasks.items()}
        with self.errors_at("tasks"):
            order = ordered(flow.name, parents, str)
        for key in order:
            with self.errors_at(f"tasks.{key}"):
                self.nodes[key] = self._add_task(flow, key, self.tasks[key])
        self._add_callbacks_and_result(flow, data)
        return flow

    def _empty_flow(self, data: dict[str, Any]) -> Flow:
        options = self.options("options", self.mapping("options", data.get("options", {})), NAMES)
        ttl = self.duration("ttl", data["ttl"]) if "ttl" in data else TTL_S
        return Flow(
            data["name"],
            description=data.get("description", ""),
            labels=self.mapping("labels", data.get("labels", {})),
            ttl=ttl,
            **options,
        )

    def _add_callbacks_and_result(self, flow: Flow, data: dict[str, Any]) -> None:
        """Adds the callbacks and sets the flow's result. All tasks must have been added."""
        for name, add in (("on_success", flow.on_success), ("on_failure", flow.on_failure)):
            if name in data:
                callback = {"task": data[name]} if isinstance(data[name], str) else data[name]
                with self.errors_at(name):
                    task, args, options = self._named_task(name, callback)
                    add(task, args, **options)
        if data.get("returns") is not None:
            returned: Any = self.nodes[self._key("returns", data["returns"])]
            with self.errors_at("returns"):
                flow.returns(returned)

    # -- Parsing the tasks of a flow file ----------------------------------------------------------

    def _task(self, key: str, value: Any) -> dict[str, Any]:
        """Returns the mapping of one task, after checking its keys."""
        place = f"tasks.{key}"
        task: dict[str, Any] = {} if value is None else self.mapping(place, value)
        self.check_keys(place, task, _TASK_KEYS)
        kinds = [kind for kind in _KINDS if kind in task]
        if len(kinds) > 1:
            self.refuse(place, f"it cannot be {' and '.join(kinds)} at once")
        return task

    def _parents(self, key: str, task: Mapping[str, Any]) -> list[str]:
        """Returns the keys of all tasks that must be added to the flow before this one."""
        place = f"tasks.{key}"
        parent_keys = [self._link_key(place, link) for link in as_list(task.get("after", ()))]
        if "of" in task:
            parent_keys.append(self._key(place, task["of"]))
        parent_keys += self._input_keys(place, task.get("inputs", {}))
        for fallback in as_list(task.get("fallback", ())):
            if isinstance(fallback, str) and fallback in self.tasks:
                parent_keys.append(fallback)
            elif isinstance(fallback, dict):
                parent_keys += self._input_keys(place, fallback.get("inputs", {}))
        parent_keys += [
            self._key(place, source) for source in as_list(self._synthesis(place, task)["of"])
        ]
        over = task["map"].get("over") if isinstance(task.get("map"), dict) else None
        if isinstance(over, str):
            source_key, _, _ = self._split_input(f"{place}.map.over", over)
            parent_keys.append(source_key)
        return parent_keys

    def _add_task(self, flow: Flow, key: str, task: dict[str, Any]) -> Node | NodeGroup:
        place = f"tasks.{key}"
        edges: dict[str, Any] = {
            name: task[name] if name in {"after", "of"} else as_value(task[name])
            for name in EDGE_OPTIONS
            if name in task
        }
        if "after" in edges:
            edges["after"] = [self._link(place, link) for link in as_list(edges["after"])]
        if "of" in edges:
            edges["of"] = self.nodes[self._key(place, edges["of"])]
        options = {**edges, **self.options(place, task, _TASK_KEYS)}
        builtin = self._add_builtin(flow, key, task, options)
        if builtin is not None:
            return builtin
        name = task.get("task", key)
        args = self._args(place, task)
        fallback = [self._fallback(place, entry) for entry in as_list(task.get("fallback", ()))]
        if fallback:
            options["fallback"] = fallback
        if "map" not in task:
            return flow.task(name, args, key=key, **options)
        mapped = self.mapping(f"{place}.map", task["map"])
        self.check_keys(f"{place}.map", mapped, _MAP_KEYS)
        over = self._map_items(place, mapped)
        return flow.map(name, over, args, into=mapped.get("into"), key=key, **options)

    def _map_items(self, place: str, mapped: Mapping[str, Any]) -> Any:
        """Returns a map's `over` argument: a list of items, or another task's result."""
        over = mapped.get("over")
        if isinstance(over, list):
            # Without `into`, each item is a mapping of arguments.
            read_item = _arguments if mapped.get("into") is None else from_yaml
            return [read_item(item) for item in over]
        return self._input(f"{place}.map.over", over) if isinstance(over, str) else over

    def _add_builtin(
        self, flow: Flow, key: str, task: Mapping[str, Any], options: dict[str, Any]
    ) -> Node | None:
        """Adds an approval, timer, signal or synthesis node. Returns None for other tasks."""
        place = f"tasks.{key}"
        if "approval" in task:
            return flow.approval(key, task["approval"], **options)
        if "timer" in task:
            return flow.timer(self.duration(f"{place}.timer", task["timer"]), key=key, **options)
        if "signal" in task:
            return flow.signal(task["signal"], key=key, **options)
        if "synthesize" not in task:
            return None
        synthesis = self._synthesis(place, task)
        nodes = [self.nodes[source] for source in as_list(synthesis.pop("of"))]
        of = nodes[0] if len(nodes) == 1 else nodes
        return flow.synthesize(key, of, **synthesis, **options)

    def _synthesis(self, place: str, task: Mapping[str, Any]) -> dict[str, Any]:
        """Converts a task's `synthesize` entry to the arguments of `Flow.synthesize`.

        If the task has no such entry, the result is `{"of": ()}`.
        """
        value = task.get("synthesize", ())
        args: dict[str, Any] = value if isinstance(value, dict) else {"of": value}
        self.check_keys(f"{place}.synthesize", args, _SYNTHESIZE_KEYS)
        return {"of": (), **as_text(args, except_keys={"at_least"})}

    def _fallback(self, place: str, value: Any) -> Any:
        """Returns a fallback as `Flow.task` takes it: a node, a name, or (name, args, options)."""
        if isinstance(value, str):
            return self.nodes.get(value, value)
        name, args, options = self._named_task(f"{place}.fallback", value)
        if "args" in value or "inputs" in value:
            return name, args, options
        return name, None, options

    def _named_task(self, place: str, value: Any) -> tuple[str, dict[str, Any], dict[str, Any]]:
        """Returns the name, arguments and options of a fallback or callback."""
        task = self.mapping(place, value)
        options = self.options(place, task, _FALLBACK_KEYS)
        if "task" not in task:
            self.refuse(place, "it has no task: write {task: <name>}")
        if "key" in task:
            options["key"] = task["key"]
        return task["task"], self._args(place, task), options

    # -- Parsing task arguments and inputs ---------------------------------------------------------

    def _args(self, place: str, task: Mapping[str, Any]) -> dict[str, Any]:
        args = self.mapping(f"{place}.args", task.get("args") or {})
        inputs = self.mapping(f"{place}.inputs", task.get("inputs") or {})
        for name in inputs:
            if name in args:
                self.refuse(f"{place}.inputs.{name}", "it is in args as well")
        merged: dict[str, Any] = _arguments(args)
        for name, source in inputs.items():
            merged[name] = self._input(f"{place}.inputs.{name}", source)
        return merged

    def _input(self, place: str, value: Any) -> Any:
        """Parses one value of `inputs` into references to other nodes' results."""
        if isinstance(value, list):
            return [self._input(place, item) for item in value]
        if value == _ERROR_INPUT:
            return ERROR
        sources = [self._single_input(place, alternative) for alternative in str(value).split("|")]
        if len(sources) == 1:
            return sources[0]
        inputs = [source.result if isinstance(source, Node) else source for source in sources]
        if not all(isinstance(source, NodeResult) for source in inputs):
            self.refuse(place, "a map cannot be combined with |: use it alone")
        return FirstResult(tuple(source for source in inputs if isinstance(source, NodeResult)))

    def _single_input(self, place: str, text: str) -> Node | NodeGroup | NodeResult:
        key, mark, path = self._split_input(place, text)
        node = self.nodes[key]
        if isinstance(node, NodeGroup):
            if mark == "=" and not path:
                return node.settled
            if mark or path:
                self.refuse(place, f"{key} is many tasks: use the whole list, as {key}")
            return node
        return NodeResult(node, mark, path) if mark or path else node

    def _split_input(self, place: str, text: str) -> tuple[str, str, tuple[str, ...]]:
        """Splits an input such as `fetch.pages.0?` into a task key, a suffix and a path.

        The suffix selects the result (no suffix), an optional result (`?`), the error (`!`), or
        whichever of result and error there is (`=`). The suffix may also follow the key, as in
        `fetch?.pages`. Keys may contain dots, so the longest matching key is used.
        """
        # Reject an input with too many dots, because the loop below takes quadratic time.
        if text.count(".") > _INPUT_DOTS_MAX:
            self.refuse(place, f"it has more than {_INPUT_DOTS_MAX} dots: write a shorter path")
        text = text.strip()
        mark = text[-1] if text.endswith(_MARKS) else ""
        words = text.removesuffix(mark).split(".")
        for length in range(len(words), 0, -1):
            key = ".".join(words[:length])
            inner_mark = key[-1] if key.endswith(_MARKS) else ""
            key = key.removesuffix(inner_mark)
            if key in self.tasks:
                return key, mark or inner_mark, tuple(words[length:])
        return self._refuse_key(place, words[0])

    def _input_keys(self, place: str, inputs: Any) -> list[str]:
        """Returns the keys of all tasks that `inputs` refers to."""
        return [
            self._split_input(f"{place}.inputs.{name}", alternative)[0]
            for name, value in self.mapping(f"{place}.inputs", inputs or {}).items()
            for text in as_list(value)
            for alternative in str(text).split("|")
            if alternative != _ERROR_INPUT
        ]

    def _key(self, place: str, key: Any) -> str:
        """Returns `key` after checking that the file defines a task with that key."""
        if not isinstance(key, str) or key not in self.tasks:
            self._refuse_key(place, key)
        return key

    def _refuse_key(self, place: str, key: Any) -> NoReturn:
        hint = did_you_mean(key, list(self.tasks))
        self.refuse(place, f"there is no task {key!r}{hint}")

    def _link_key(self, place: str, value: Any) -> str:
        key = value.get("task") if isinstance(value, dict) else value
        return self._key(f"{place}.after", key)

    def _link(self, place: str, value: Any) -> Any:
        """Parses one entry of `after` into a node, or into a link if the entry has options."""
        key = self._link_key(place, value)
        node = self.nodes[key]
        if not isinstance(value, dict):
            return node
        place = f"{place}.after"
        self.check_keys(place, value, _LINK_KEYS)
        if not isinstance(node, Node):
            self.refuse(place, f"{key} is many tasks: write on and if_failed beside after")
        self.check_choice(f"{place}.on", value.get("on"), OUTCOMES)
        self.check_choice(f"{place}.if_failed", value.get("if_failed"), POLICIES)
        return node.link(
            on=value.get("on"), if_failed=value.get("if_failed"), when=value.get("when")
        )
