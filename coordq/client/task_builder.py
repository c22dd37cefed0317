"""Builds task requests from the arguments of callers: checked, encoded, with an id."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from coordq.errors import InvalidArguments, InvalidOption
from coordq.ids import new_id
from coordq.work.enqueue import TaskRequest
from coordq.work.payload import dump_args
from coordq.work.shards.placement import check_given_id, shard_of_task
from coordq.work.templates import TaskTemplateCache

Item = (
    tuple[str, Mapping[str, Any] | None] | tuple[str, Mapping[str, Any] | None, Mapping[str, Any]]
)


class TaskBuilder:
    """Builds requests for one namespace. Thread-safe."""

    def __init__(self, shards: int) -> None:
        self.shards = shards
        self._templates = TaskTemplateCache()

    def build(
        self, name: str, args: Any, options: dict[str, Any], *, mailbox: str = "", near: str = ""
    ) -> TaskRequest:
        """Builds the request for one task. Raises InvalidInput and its subclasses.

        near: the id of a task whose shard it shares, if it can.
        """
        if not options:
            template = self._templates.get_default(name)
            if self.shards == 1:
                return TaskRequest(new_id(0), template, dump_args(name, args), mailbox)
        else:
            template = self._templates.get(name, options)
        if task_id := options.get("id"):
            check_given_id(task_id, template.spec, self.shards)
        else:
            task_id = new_id(shard_of_task(template.spec, self.shards, near=near))
        return TaskRequest(task_id, template, dump_args(name, args), mailbox)

    def build_many(self, items: Iterable[Item], options: dict[str, Any]) -> list[TaskRequest]:
        """Builds the requests for `(name, args)` or `(name, args, options)` items."""
        try:
            listed = iter(items)
        except TypeError as error:
            raise InvalidArguments(
                f"enqueue_many takes a collection of (name, args), not {items!r:.80}."
            ) from error
        return [self._build_item(item, options) for item in listed]

    def _build_item(self, item: Item, options: dict[str, Any]) -> TaskRequest:
        match item:
            case (name, args):
                return self.build(name, args, options)
            case (name, args, Mapping() as options_of_item):
                return self.build(name, args, {**options, **_check_options(options_of_item)})
            case _:
                raise _invalid_item(item)


def split_item(item: Item) -> tuple[str, Any, Mapping[str, Any]]:
    """Returns name, arguments and options of an item. Raises InvalidArguments, InvalidOption."""
    match item:
        case (name, args):
            return name, args, {}
        case (name, args, Mapping() as options_of_item):
            return name, args, _check_options(options_of_item)
    raise _invalid_item(item)


def _invalid_item(item: object) -> InvalidArguments:
    return InvalidArguments(
        f"enqueue_many takes (name, args) or (name, args, options), not {item!r:.80}."
    )


def _check_options(options_of_item: Mapping[Any, Any]) -> Mapping[str, Any]:
    for option in options_of_item:
        if not isinstance(option, str):
            raise InvalidOption(f"There is no option {option!r}: options are text.", option=option)
        if option == "depends_on":
            raise InvalidOption(
                "depends_on= applies to all tasks of an enqueue_many: enqueue this one by "
                "itself, or make a flow.",
                option=option,
            )
    return options_of_item
