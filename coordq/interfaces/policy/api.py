"""`CallerPolicy`, which checks one caller's access to the tasks of a namespace."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from coordq.base.ids import as_id, is_id, shard_of
from coordq.base.names import check_name
from coordq.base.wording import did_you_mean
from coordq.coordination.plans import keys as plan_keys
from coordq.coordination.plans.calls import shard_of_plan
from coordq.engine import keys
from coordq.errors import InvalidOption, NotFound, PayloadTooLarge, TaskNotFound
from coordq.fleet.agents.directory import EXTERNAL, AgentView
from coordq.interfaces.policy.nesting import VALUES_MAX, check_nesting, count_values
from coordq.interfaces.policy.options import check_options, for_enqueue
from coordq.interfaces.policy.queue_room import check_room
from coordq.interfaces.policy.routing import (
    check_choice,
    fits,
    other_runners,
    read_routing,
    requirements_in,
)
from coordq.interfaces.policy.tokens import Caller, TokenScope, permission_denied
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.tasks.calls.queries import get_task
from coordq.work.tasks.catalog.cache import AsyncCatalogCache
from coordq.work.tasks.history.model import summary_as_task
from coordq.work.tasks.listing.search import read_specs
from coordq.work.tasks.model import Task, task_not_found
from coordq.work.tasks.options.builtin_names import DJANGO_TASK, RQ_JOB, check_not_reserved
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import DEFAULTS, UNDECLARED, GivenOptions, merge_options
from coordq.work.tasks.options.table import TaskOptions
from coordq.work.values.blob_reference import INLINE_MAX, VALUE_MAX
from coordq.work.values.payload import dump_args

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.work.api import AsyncTaskHandle
    from coordq.work.jobs.api import AsyncJob
    from coordq.work.tasks.calls.cancel import Cancellation
    from coordq.work.tasks.catalog.model import TaskDefinition

SHELL: Final = "shell"
"""The role of agents that run shell commands, and the default name of such an agent's task."""
DEPENDENCIES_MAX: Final = 1000
REQUEST_VALUES_MAX: Final = 2 * VALUES_MAX
"""The maximum number of JSON values in task arguments, summed over all tasks in one request."""


@dataclass(slots=True)
class CallerPolicy:
    """Enforces one caller's permissions. A server creates a policy for each request.

    A forbidden action raises Refused (permission-denied). A task that the caller may not see raises
    TaskNotFound, exactly like a task that does not exist.
    """

    client: AsyncClient
    caller: Caller
    serves_outside_agents: bool = False
    """Whether callers may enqueue tasks for outside agents, which are not in the catalog."""
    named_agents: Collection[str] = ()
    """The agents that the operator listed by name when starting the server.

    Callers may use these agents even if they run shell commands.
    """

    # The catalog and the agents are cached for the request, as a plan edit may check many items.
    _declared: list[TaskDefinition] | None = field(default=None, init=False)
    _agents: list[AgentView] | None = field(default=None, init=False)
    _checked_values: int = field(default=0, init=False)

    def require(self, scope: TokenScope) -> None:
        """Raises Refused unless the caller has the scope."""
        if not self.caller.has_scope(scope):
            raise permission_denied(
                f"This token lacks the scope {scope}. Ask the server's operator.", scope=scope
            )

    # -- Access to the task catalog ----------------------------------------------------------------

    async def definitions(self, agent: str | None = None) -> list[TaskDefinition]:
        """Returns the declared tasks that the caller may use, of all agents or of one."""
        declared = await self.client.catalog.list(agent=agent)
        return [task for task in declared if self.may_use(task.name, task.role, task.agent)]

    def may_use(self, name: str, role: str = "", agent: str = "") -> bool:
        """Returns whether the caller may start a task that runs on the given agent and role."""
        if SHELL in {name, role} and agent not in self.named_agents:
            return name in (self.caller.tasks or ())
        return self.caller.has_task(name)

    def may_see_agent(self, agent: AgentView) -> bool:
        """Returns whether the caller may use any task of an agent."""
        return any(
            self.may_use(name, agent.role, agent.name) for name in agent.tasks or {agent.name}
        )

    # -- Starting tasks for a caller ---------------------------------------------------------------

    async def enqueue(
        self, name: str, args: Mapping[str, Any], options: Mapping[str, Any] | None = None
    ) -> AsyncTaskHandle[Any]:
        """Enqueues a task for the caller. Arguments and errors are those of `prepare`."""
        prepared = await self.prepare(name, args, options)
        is_ttl_given = "result_ttl" in (options or {})
        if not is_ttl_given and not await AsyncCatalogCache(self.client.engine).declarations(name):
            # No worker has declared this task yet. List the options that a later declaration must
            # not override. Leave out `result_ttl`, because its value is only the server's default.
            prepared[UNDECLARED] = GivenOptions(one for one in prepared if one != "result_ttl")
        return await self.client.tasks.enqueue(name, args, **prepared)

    async def signal_with_start(
        self,
        task: tuple[str, Mapping[str, Any], Mapping[str, Any]],
        name: str,
        value: Any,
        *,
        key: str | None,
    ) -> AsyncTaskHandle[Any]:
        """Runs `signal_with_start` in the caller's tenant, if the caller may enqueue the task."""
        task_name, args, options = task
        prepared = await self.prepare(task_name, args, options)
        _check_signal_name(name)
        return await self.client.tasks.signal_with_start(
            (task_name, args, prepared), name, value, idempotency_key=key
        )

    async def prepare(
        self,
        name: str,
        args: Mapping[str, Any],
        options: Mapping[str, Any] | None = None,
        **server_options: Any,
    ) -> dict[str, Any]:
        """Checks a call without storing anything, and returns the options to enqueue it with.

        Args:
            options: The options that the caller has requested.
            server_options: The server's own options. They are not checked, and take precedence.

        Raises:
            Refused: The scope, the task or an option is not allowed.
            NotFound: The name is unknown (unknown-task), or a task in `depends_on` is missing.
            InvalidInput: The arguments do not match the task, or an option is not valid.
        """
        options = options or {}
        definition = await self._check_task(name, options, server_options)
        declared = definition.options if definition else {}
        check_nesting(args)
        self._checked_values += count_values(args, REQUEST_VALUES_MAX)
        if self._checked_values > REQUEST_VALUES_MAX:
            raise PayloadTooLarge(
                f"The tasks of a request may have {REQUEST_VALUES_MAX:,} JSON values in their "
                "arguments. Pass a reference to large values, or send fewer tasks at once."
            )
        await self.client.catalog.check_arguments(name, args)
        if "depends_on" in options:
            await self._check_dependencies(options["depends_on"])
            queue = merge_options(declared, options).get("queue", DEFAULTS.queue)
            size = len(dump_args(name, args, VALUE_MAX))
            size_in_redis = size if size <= INLINE_MAX else 1
            await check_room(self.client.engine, check_name("queue", queue), size_in_redis)
        declared = fill_keys(name, args, declared)
        return for_enqueue(self.caller, merge_options(options, server_options), declared)

    async def _check_task(
        self, name: str, options: Mapping[str, Any], server_options: Mapping[str, Any]
    ) -> TaskDefinition | None:
        """Checks a task's name and options. Returns its definition, or None if undeclared."""
        self.require("write")
        check_not_reserved(check_name("task", name))
        all_options = merge_options(options, server_options)
        routing = read_routing(all_options)
        definition = await self.find_allowed(name, all_options)
        if definition is None and not await self._is_for_outside_agent(name, routing):
            message = f"No worker has declared a task {name!r}{await self._suggest(name) or '.'}"
            if self.serves_outside_agents:
                message += " If it is for an outside agent, require its role or a capability."
            raise NotFound(message, code="unknown-task")
        check_options(self.caller, name, options, definition.options if definition else None)
        await self.check_requirements(options, definition)
        return definition

    async def check_requirements(
        self, options: Mapping[str, Any], definition: TaskDefinition | None = None
    ) -> None:
        """Rejects a task whose assignee, role and capabilities match no agent.

        This applies only to callers that are limited to a tenant or to certain tasks. Redis keeps a
        task list for each combination of assignee, role and capabilities. By inventing thousands of
        combinations, one caller could slow down all claims.
        """
        if not self.caller.is_restricted:
            return
        routing = read_routing(options)
        required = requirements_in(routing)
        if not required or (definition and fits(definition, routing)):
            return
        if not any(fits(agent, routing) for agent in await self._all_agents()):
            raise permission_denied(
                "This token may require only a name, role and capabilities that some agent has.",
                option=required[0],
            )

    async def _all_agents(self) -> list[AgentView]:
        if self._agents is None:
            self._agents = await self.client.agents.list()
        return self._agents

    async def find_allowed(self, name: str, options: Mapping[str, Any]) -> TaskDefinition | None:
        """Returns the definition that applies to a call, if any. Rejects a forbidden task name."""
        definition = await self.client.catalog.find(name, options)
        roles = [options.get("role"), *options.get("capabilities", ())]
        if definition:
            roles = [definition.role, options.get("role")]
        agent = definition.agent if definition else ""
        declarations = await AsyncCatalogCache(self.client.engine).declarations(name)
        runners = [(SHELL if SHELL in roles else "", agent)]
        runners += [(other.role, other.agent) for other in other_runners(declarations, options)]
        # Raise the same error whether or not the task exists, so that a caller cannot discover task
        # names by guessing.
        if not all(self.may_use(name, *runner) for runner in runners):
            raise permission_denied(
                f"This caller may not use the task {name!r:.80}{await self._suggest(name) or '.'} "
                "To allow it, list its name after tasks= in the token file."
            )
        check_choice(name, declarations, options)
        return definition

    async def _is_for_outside_agent(self, name: str, routing: TaskOptions) -> bool:
        """Returns whether an undeclared task is for an outside agent, rather than a typo."""
        # RQ jobs and Django tasks look undeclared, because they are never in the catalog. But
        # workers run them, so they are not for outside agents.
        workers_run_it = name == RQ_JOB or routing.role == DJANGO_TASK
        if not self.serves_outside_agents or workers_run_it:
            return False
        if self._declared is None:
            self._declared = await self.client.catalog.list()
        has_requirement = bool(requirements_in(routing))
        # Decide whether the task may be enqueued now and wait for a matching agent to appear. It is
        # not known which agent that will be. So a caller that is limited to a tenant or to certain
        # tasks may do this only if its token lists the exact task name.
        may_wait = not self.caller.is_restricted or name in (self.caller.tasks or ())
        if may_wait and not any(fits(task, routing) for task in self._declared):
            return True
        outside = [agent for agent in await self._all_agents() if agent.state == EXTERNAL]
        if any(name in (agent.tasks or {agent.name}) for agent in outside):
            return True
        return has_requirement and any(
            not agent.tasks and fits(agent, routing) for agent in outside
        )

    def claimable_names(self, registered: Collection[str]) -> Collection[str]:
        """Returns the task names that the caller may claim, given the names it has registered."""
        if not self.caller.is_restricted:
            return registered
        listed = [name for name in self.caller.tasks or () if "*" not in name]
        names = [name for name in registered or listed if self.caller.has_task(name)]
        if not names:  # Never return an empty list, because a claim treats that as "any task".
            raise permission_denied(
                "This token may claim only the tasks that it lists. Register with some of them."
            )
        return names

    async def _suggest(self, name: str) -> str:
        others = [task.name for task in await self.definitions() if task.name != name]
        return did_you_mean(name[:200], others)

    async def _check_dependencies(self, depends_on: object) -> None:
        ids = [depends_on] if isinstance(depends_on, str) else depends_on
        if not isinstance(ids, list | tuple) or len(ids) > DEPENDENCIES_MAX:
            raise InvalidOption(
                f"depends_on takes a list of at most {DEPENDENCIES_MAX:,} ids.", option="depends_on"
            )
        if not self.caller.is_restricted:
            return
        wanted = dict.fromkeys(as_id(str(task_id)) for task_id in ids)
        tasks = await read_specs(self.client.engine, list(filter(self.can_exist, wanted)))
        for task_id in wanted:
            if task_id not in tasks or not self.may_see(tasks[task_id]):
                raise await self.missing_task_error(task_id)

    # -- Access to existing tasks ------------------------------------------------------------------

    def may_see(self, task: Task) -> bool:
        """Returns whether a task belongs to the caller's tenant and is allowed by its token."""
        # Skip the token's list of allowed task names for a plan item that an agent claimed. Such a
        # task has no declared name that the token could list. Its tenant is still checked.
        is_item_of_plan = task.queue == PLAN_ITEMS_QUEUE
        is_listed = is_item_of_plan or self.caller.has_task(task.name)
        return is_listed and self.caller.tenant in {None, task.spec.tenant}

    async def get_task(self, task_id: str, *, large_args: bool = False) -> Task:
        """Returns a task, or raises an error if it is missing or the caller may not see it.

        Call this as the access check before waiting for a task or streaming its output. Large
        arguments are loaded only if `large_args` is true.
        """
        task_id = as_id(task_id)
        if task := await self.find_task(task_id, large_args=large_args):
            return task
        raise await self.missing_task_error(task_id)

    async def find_task(self, task_id: str, *, large_args: bool = False) -> Task | None:
        """As `get_task`, but returns None for a task that is missing or hidden."""
        if self.can_exist(task_id):
            with suppress(TaskNotFound):
                task = (await self.client.engine.run(get_task(task_id, large_args=large_args))).task
                if self.may_see(task) and await self.may_use_plan_of(task):
                    return task
        return None

    async def may_use_plan_of(self, task: Task) -> bool:
        """Checks the plan of a claimed item, whose task has no tenant even if the plan has one."""
        if task.queue != PLAN_ITEMS_QUEUE or self.caller.tenant or not self.caller.is_restricted:
            return True
        if not isinstance(task.args, dict):  # The arguments are gone, or were not loaded.
            return False
        return "plan" not in task.args or await self.may_use_plan(str(task.args["plan"]))

    async def may_use_plan(self, name: str) -> bool:
        """Returns False if the caller is restricted, and the plan has run for a tenant."""
        if not self.caller.is_restricted:
            return True
        engine = self.client.engine
        shard = shard_of_plan(check_name("plan", name), engine.shards)
        key = plan_keys.plan(keys.root(engine.namespace, shard), name)
        return await engine.execute(shard, "HGET", key, "has_tenant") is None

    async def missing_task_error(self, task_id: str) -> TaskNotFound:
        """Returns the error to raise for a task that was not found.

        If the task has expired, the error says how it ended. If the caller may not see the task,
        the error is the same as for a task that never existed.
        """
        if self.can_exist(task_id):
            with suppress(TaskNotFound):
                summary = await self.client.history.get(task_id)
                if self.may_see(summary_as_task(summary)):
                    return TaskNotFound(
                        f"Task {task_id} ({summary.name}) has ended as {summary.state}, and its "
                        "arguments and result have expired.",
                        id=task_id,
                        state=summary.state.value,
                    )
        return task_not_found(task_id[:200])

    def can_exist(self, text: str) -> bool:
        """Returns whether a string could be a task ID or flow ID in this namespace."""
        return is_id(text) and shard_of(text) < self.client.engine.shards

    async def cancel(self, task_id: str, reason: str = "") -> Cancellation:
        """Cancels a task that the caller may see."""
        self.require("write")
        await self.get_task(task_id)
        reason = reason or f"cancelled by {self.caller.name}"
        return await self.client.tasks.cancel(task_id, reason=reason)

    async def get_job(self, task_id: str) -> AsyncJob:
        """Returns a task's job if the caller may see its first task, even after that has expired.

        A job that began with a flow has no first task, so only unrestricted callers get it.
        """
        task_id = as_id(task_id)
        if self.can_exist(task_id):
            with suppress(NotFound):
                job = await self.client.jobs.get(task_id)
                if not self.caller.is_restricted or await self._may_see_first_task(job.id):
                    return job
        raise task_not_found(task_id[:200])

    async def _may_see_first_task(self, job_id: str) -> bool:
        if await self.find_task(job_id):
            return True
        summary = await self.client.history.get(job_id)
        return summary.queue != PLAN_ITEMS_QUEUE and self.may_see(summary_as_task(summary))

    async def cancel_job(self, task_id: str, reason: str = "") -> AsyncJob:
        """Cancels a job that the caller may see."""
        self.require("write")
        job = await self.get_job(task_id)
        await job.cancel(reason or f"cancelled by {self.caller.name}")
        return job

    async def answer_approval(self, task_id: str, *, approved: bool, **answer: Any) -> None:
        """Approves or rejects in the caller's name. `answer` is as for `client.tasks.approve`."""
        self.require("approve")
        await self.get_task(task_id)
        send = self.client.tasks.approve if approved else self.client.tasks.reject
        await send(task_id, by=self.caller.name, **answer)

    async def check_signal(self, name: str, task_id: str | None = None) -> None:
        """Checks that the caller may send a signal to one task, or to all that wait for it."""
        self.require("write")
        _check_signal_name(name)
        if task_id is not None:
            await self.get_task(task_id)
        elif self.caller.is_restricted:
            raise permission_denied(
                "This token is limited to a tenant or to some tasks, so it cannot send a signal "
                "to all tasks that wait for it."
            )


def _check_signal_name(name: str) -> None:
    if name.startswith("a2a."):
        raise permission_denied(f"Only the A2A caller of a task can send it {name!r:.80}.")
