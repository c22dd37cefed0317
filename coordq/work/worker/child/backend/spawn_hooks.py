"""Runs the enqueue hooks of the tasks that a worker creates, see work/tasks/enqueue_hooks.py.

They run in a thread, because a hook that was written for a sync producer may block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from coordq.base.ids import child_id, shard_of
from coordq.work.handlers.handler import Handler
from coordq.work.handlers.task_function import TaskFunction
from coordq.work.replay.context_protocols import ClientProvider, SpawnRequest
from coordq.work.tasks.calls.claim import Claim, choose_agent
from coordq.work.tasks.calls.enqueue import EnqueueResult
from coordq.work.tasks.enqueue_hooks import HookedCall, OutgoingTask
from coordq.work.tasks.options.model import merge_options
from coordq.work.tasks.result_refs import split_inputs
from coordq.work.worker.child.containment.run_threads import RunThreads

if TYPE_CHECKING:
    from coordq.work.flows.model import CompiledNode

# This module builds handles and calls hooks through methods that are hidden from users.
# ruff: noqa: SLF001


class SpawnHooks:
    """Runs enqueue hooks for spawned tasks, and for tasks created by a flow's map node."""

    def __init__(
        self, handlers: Mapping[str, Handler], threads: RunThreads, provider: ClientProvider
    ) -> None:
        self.known_handlers: Callable[[], Iterable[Handler]] = handlers.values
        """Returns the known handlers, for looking up the task that a flow's map node names."""
        self._threads = threads
        self._provider = provider

    async def before(self, claim: Claim, child: SpawnRequest) -> SpawnRequest:
        """Runs `before_enqueue` once per spawn, and returns the request with `hooks` set."""
        task = child.task
        has_hooks = isinstance(task, TaskFunction) and task.handler.hooks.has_enqueue_hooks
        if not has_hooks or child.hooks is not None:
            return child
        if claim.spec.flow and not child.detached:
            name, args, declared = task.flow_item(child.args or {})
            options = merge_options(declared, child.options)
        else:
            name, args, options = task.options(**child.options).item(**(child.args or {}))
        call = HookedCall(name, args, options)
        await self._threads.call(call.before)
        return replace(child, hooks=call)

    async def after(self, claim: Claim, child: SpawnRequest, task_id: str) -> None:
        """Runs `after_enqueue` for a spawned task. `child` must be a result of `before`."""
        if child.hooks is not None:
            is_own = task_id == child_id(claim.id, child.key, shard_of(task_id))
            handle = self._handle(EnqueueResult(task_id, created=is_own))
            await self._threads.call(child.hooks.after, handle)

    async def after_map(self, nodes: Sequence[CompiledNode]) -> None:
        """Runs `after_enqueue` for a map node's tasks, if this worker has their handler."""
        # A task that was specified by name instead of by function has no enqueue hooks.
        if not nodes or nodes[0].template.spec.given_options is not None:
            return
        name = nodes[0].template.spec.name
        handlers = [handler for handler in self.known_handlers() if handler.name == name]
        if any(handler.hooks.has_enqueue_hooks for handler in handlers):
            await self._threads.call(self._after_map, handlers, nodes)

    def _after_map(self, handlers: Sequence[Handler], nodes: Sequence[CompiledNode]) -> None:
        agents = [handler.agent for handler in handlers]
        by_agent = {handler.agent.name: handler for handler in handlers}
        for node in nodes:
            spec = node.template.spec
            handler = by_agent.get(choose_agent(agents, node.id, spec), handlers[0])
            arguments, _inputs = split_inputs(node.args)
            options = {
                "queue": spec.queue,
                "priority": spec.priority,
                "tenant": spec.tenant or None,
                "headers": dict(spec.headers),
            }
            task = OutgoingTask(spec.name, arguments, options)
            TaskFunction(handler)._after_enqueue(task, self._handle(EnqueueResult(node.id)))

    def _handle(self, enqueued: EnqueueResult) -> Any:
        sync_client = self._provider(False)  # noqa: FBT003 - it takes no keyword
        return sync_client.tasks._handle(enqueued)
