"""Builds checked and encoded task requests, and groups them into as few calls as possible."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import zip_longest
from typing import Any

from coordq.base.content_hash import digest
from coordq.base.ids import Id, as_id, new_id, shard_of
from coordq.base.json_fields import read_json
from coordq.engine.call import PAGE_BYTES, BatchCalls, Call
from coordq.engine.codes import OPTION
from coordq.errors import InvalidArguments, InvalidOption
from coordq.work.tasks.calls import enqueue
from coordq.work.tasks.calls.enqueue import BULK_MAX, EnqueueResult, TaskRequest
from coordq.work.tasks.options.builtin_names import check_may_enqueue
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import TaskTemplate, TaskTemplateCache
from coordq.work.tasks.origin import NO_ORIGIN, Origin, with_current_tenant
from coordq.work.tasks.shards.placement import check_given_id, shard_of_task
from coordq.work.values.blob_reference import VALUE_MAX
from coordq.work.values.payload import dump_args

Item = (
    tuple[str, Mapping[str, Any] | None] | tuple[str, Mapping[str, Any] | None, Mapping[str, Any]]
)
Lane = tuple[int, str, bool]
"""The key for batching enqueues: (shard, `on_full`, `force`).

Only tasks with equal keys can be sent in one script call.
"""
Batch = tuple[str, list[int]]
"""One script call's `on_full` mode, and the indexes of its tasks in the list of requests."""


class TaskBuilder:
    """Builds requests for one namespace. Thread-safe.

    Args:
        namespace: The namespace's name. Pass it if new tasks should inherit from the calling
            handler.
    """

    def __init__(self, shards: int, namespace: str = "") -> None:
        self.shards = shards
        self._namespace = namespace
        self._templates = TaskTemplateCache()
        self._last_inherited: tuple[object, object, TaskTemplate | None] = None, None, None

    def build(
        self,
        name: str,
        args: Any,
        options: Mapping[str, Any],
        *,
        reply_to: str = "",
        near: str = "",
    ) -> TaskRequest:
        """Builds the request for one task. Raises InvalidInput and its subclasses.

        Pass the request through `blobs.store_args` before it is sent.

        Args:
            near: The id of a task whose shard the new task should share, if possible.
        """
        options = with_current_tenant(options)
        template = self.template(name, fill_keys(name, args, options) if options else options)
        return self.request(template, args, options.get("id"), reply_to, near)

    def template(self, name: str, options: Mapping[str, Any]) -> TaskTemplate:
        """Validates a task name and options, and returns their cached template."""
        check_may_enqueue(name)
        return self._templates.get(name, options) if options else self._templates.get_default(name)

    def request(
        self,
        template: TaskTemplate,
        args: Any,
        task_id: Id | None,
        reply_to: str = "",
        near: str = "",
    ) -> TaskRequest:
        """Builds one task's request from a `TaskTemplate`. See `build` for the other arguments."""
        name = template.spec.name
        try:
            text = dump_args(name, args, VALUE_MAX)
        except InvalidArguments:
            text = b""
        # Search for secrets only after plain serialization fails, to keep the common case fast.
        if not text:
            template, text = _dump_with_secrets(template, args)
        if self._namespace and (origin := Origin.of_caller(self._namespace)) is not NO_ORIGIN:
            template = self._inherit(template, origin)
        # Generate the task ID on the client, so that Redis can recognize an enqueue that is resent
        # after a lost reply. The ID also encodes the task's shard.
        if not task_id and self.shards == 1:
            return TaskRequest(new_id(0), template, text, reply_to)
        if task_id:
            task_id = as_id(task_id)
            check_given_id(task_id, template.spec, self.shards)
            return with_content_digest(TaskRequest(task_id, template, text, reply_to))
        shard = shard_of_task(
            template.spec, self.shards, near=near, may_be_ordered=template.may_be_ordered
        )
        return TaskRequest(new_id(shard), template, text, reply_to)

    def _inherit(self, template: TaskTemplate, origin: Origin) -> TaskTemplate:
        """Adds what a task inherits from the caller to a template.

        The last result is cached, so that the tasks of a bulk enqueue share one template object.
        """
        last_template, last_origin, result = self._last_inherited
        if last_template is not template or last_origin != origin or result is None:
            result = template.caused_by(origin)
            self._last_inherited = template, origin, result
        return result


def with_content_digest(request: TaskRequest, *, is_provisional: bool = False) -> TaskRequest:
    """Adds a hash of the task's name and arguments, for a request that may be repeated much later.

    Redis then remembers the ID for a day longer than the task. If the ID already exists, the hash
    tells Redis whether this is a retried call or a different task.

    With `is_provisional`, Redis remembers the ID for a day from the enqueue, unless the caller
    shortens that. A request that already has a hash is returned unchanged.
    """
    template = request.template
    prefix = f" {OPTION.CONTENT_DIGEST}="
    if prefix in template.spec_line:
        return request
    line = template.spec_line + prefix + digest(template.spec.name, read_json(request.args))
    line += "+" if is_provisional else ""
    return request._replace(template=replace(template, spec_line=line))


def has_provisional_digest(request: TaskRequest) -> bool:
    """Returns whether `with_content_digest` has added a provisional hash to a request."""
    return bool(re.search(rf" {OPTION.CONTENT_DIGEST}=\w+\+", request.template.spec_line))


def _dump_with_secrets(template: TaskTemplate, args: Any) -> tuple[TaskTemplate, bytes]:
    """Serializes arguments that contain a `SecretStr` or a lazy Django translation.

    Raises InvalidArguments if they contain any other object that is not JSON.
    """
    from coordq.work.values.secret_arguments import reveal
    from coordq.work.values.text_values import translate_lazy_texts

    args, options = reveal(translate_lazy_texts(args), {"headers": template.spec.headers})
    text = dump_args(template.spec.name, args, VALUE_MAX)
    spec = replace(template.spec, headers=options["headers"])
    return template.with_spec(spec), text


def split_items(items: Iterable[Item]) -> Iterator[tuple[str, Any, Mapping[str, Any]]]:
    """Yields the name, arguments and options of each item. Raises InvalidInput."""
    try:
        return map(_split_item, items)
    except TypeError as error:
        raise InvalidArguments(
            f"enqueue_many takes a collection of (name, args), not {items!r:.80}."
        ) from error


def _split_item(item: Item) -> tuple[str, Any, Mapping[str, Any]]:
    match item:
        case (name, args):
            return name, args, {}
        case (name, args, Mapping() as options_of_item):
            return name, args, _check_options(options_of_item)
    raise InvalidArguments(
        f"enqueue_many takes (name, args) or (name, args, options), not {item!r:.80}."
    )


def _check_options(options_of_item: Mapping[Any, Any]) -> Mapping[str, Any]:
    for option in options_of_item:
        if not isinstance(option, str):
            raise InvalidOption(f"There is no option {option!r}: use a string.", option=option)
        if option == "depends_on":
            raise InvalidOption(
                "depends_on= applies to all tasks of an enqueue_many: enqueue this one by "
                "itself, or make a flow.",
                option=option,
            )
    return options_of_item


def split_into_batches(requests: Sequence[TaskRequest], shards: int) -> list[Batch]:
    """Groups requests into batches, each of which is sent in one script call.

    A batch holds up to about 256 KiB and 250 requests. It holds fewer requests if they need timers
    or have differing options.

    With on_full="reject", a batch is accepted or rejected as a whole. Such a batch may hold 500
    requests, whatever their options.
    """
    batches: list[Batch] = []
    # Only requests with the same shard, `on_full` and `force` (a "lane") can share a script call.
    # Each lane has one batch that is still growing.
    open_batches: dict[Lane, list[int]] = {}
    last_batches: dict[int, list[int]] = {}  # The most recently started batch of each shard.
    sizes: dict[Lane, int] = {}
    costs: dict[Lane, int] = {}
    template = None
    on_full = ""
    lane: Lane = (0, on_full, False)
    for position, request in enumerate(requests):
        # Most bulk enqueues use one set of options and one shard, so recompute the batching key
        # (`lane`) only when it can have changed.
        if shards > 1 or request.template is not template:
            template = request.template
            on_full = template.on_full
            shard = 0 if shards == 1 else shard_of(request.id)
            lane = shard, on_full, template.force
        positions = open_batches.get(lane)
        if positions is not last_batches.get(lane[0]) and request.template.is_order_sensitive:
            # Start a new batch to preserve the task order. A newer batch has been started for this
            # shard, so joining the older batch would put this task ahead of tasks that came before
            # it.
            positions = None
        if positions is None or costs[lane] >= BULK_MAX or sizes[lane] >= PAGE_BYTES:
            positions = open_batches[lane] = last_batches[lane[0]] = []
            sizes[lane] = 0
            costs[lane] = 0
            batches.append((on_full, positions))
        if positions and on_full != "reject":
            previous = requests[positions[-1]]
            costs[lane] += EnqueueCalls.redis_cost(request, previous)
        else:
            costs[lane] += 1
        positions.append(position)
        sizes[lane] += len(request.args) + len(request.template.spec_line)
    return batches


def split_into_rounds(requests: Sequence[TaskRequest], shards: int) -> list[list[Batch]]:
    """Splits the requests into batches, and groups the batches into rounds.

    The batches of one round may be sent concurrently. A large bulk enqueue whose order does not
    matter has a single round. Otherwise each round has at most one batch for each shard, which
    preserves the order.
    """
    batches = split_into_batches(requests, shards)
    is_small = len(requests) <= BULK_MAX
    if not is_small and not any(request.template.is_order_sensitive for request in requests):
        return [batches]
    by_shard: dict[int, list[Batch]] = {}
    for batch in batches:
        _on_full, positions = batch
        by_shard.setdefault(shard_of(requests[positions[0]].id), []).append(batch)
    return [list(filter(None, row)) for row in zip_longest(*by_shard.values())]


class EnqueueCalls(BatchCalls[TaskRequest, EnqueueResult]):
    """Batches concurrent enqueues that have the same shard, `on_full` mode and `force` flag."""

    def lane(self, request: TaskRequest) -> Lane:
        """Returns the key of the batch that a request may join: its shard, mode and `force`."""
        template = request.template
        return shard_of(request.id), _shared_mode(template.on_full), template.force

    def size(self, request: TaskRequest) -> int:
        """Returns the size of the arguments and options."""
        return len(request.args) + len(request.template.spec_line)

    @staticmethod
    def redis_cost(request: TaskRequest, previous: TaskRequest) -> int:
        """Estimates the relative cost to Redis of enqueuing a task, in order to size batches.

        A task costs more if it needs a timer, inherits budgets, or has other options than
        `previous`.
        """
        template = request.template
        spec = request.template.spec
        if template is not previous.template or spec.inherited_budgets:
            return 12
        return 4 if template.delay != "0" or spec.expires_ms or spec.total_timeout_ms else 2

    def one(self, request: TaskRequest) -> Call[EnqueueResult]:
        """Enqueues one task."""
        return enqueue.enqueue(request)

    def many(self, requests: Sequence[TaskRequest]) -> Call[list[EnqueueResult]]:
        """Enqueues tasks that have the same shard, `on_full` mode and `force` flag."""
        return enqueue.enqueue_many(requests, on_full=_shared_mode(requests[0].template.on_full))


def _shared_mode(on_full: str) -> str:
    """Returns the `on_full` mode for a script call that batches several callers' tasks.

    "reject" becomes "wait", because "reject" would fail the whole batch if one task did not fit.
    With "wait", the script returns a separate status for each task.
    """
    return "wait" if on_full == "reject" else on_full


def batch_calls(
    requests: Sequence[TaskRequest], batches: Sequence[Batch]
) -> Iterator[Call[list[EnqueueResult]]]:
    """Makes a call for each batch."""
    for mode, places in batches:
        yield enqueue.enqueue_many([requests[index] for index in places], on_full=mode)
