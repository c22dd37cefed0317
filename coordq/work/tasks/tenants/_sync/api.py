# Generated from ../api.py by scripts/generate: do not edit.
"""`client.tenants`: tenants, and their shares of the queues."""

from __future__ import annotations

import builtins
from itertools import chain
from typing import TYPE_CHECKING, Any, Self

from coordq.base import features
from coordq.base.durations import Duration
from coordq.base.names import check_name
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine._sync.scan import scan_pairs
from coordq.errors import NotFound
from coordq.work.tasks.tenants import calls
from coordq.work.tasks.tenants.calls import TenantView

if TYPE_CHECKING:
    from coordq.work.jobs.erase.model import EraseReport


class TenantsAPI(APIBase):
    """The tenants of a namespace. A task names its tenant with `tenant=`.

    The supervisor removes any tenant that has no weight or backlog, and has started no task for 30
    days.

    **Turns.** Tenants take turns among tasks with the same name and priority, and each tenant's
    oldest task goes first. Different task names compete by age, and so do tasks without a tenant.
    Only a task that starts uses up a turn, and an idle tenant cannot save up turns. Weights matter
    only while several tenants have tasks waiting.

    `coordq queue set NAME --in-order` ignores tenants in one queue, even for tasks that are already
    waiting, and `--fair` reverses it. The limits of tenants apply either way.

    A parent frees its permit of the limit `tenant` while it is in `ctx.wait_for`. Under that limit,
    a blocking wait for a result raises an error, even inside `coordq.allow_blocking_waits()`.

    **The current tenant.** The asyncio tasks of a handler have its tenant, and so do its calls in
    `asyncio.to_thread` or a `ThreadPoolExecutor`. The programs that it starts with `subprocess` or
    asyncio get it as `COORDQ_TENANT`. For a flow, `before_enqueue` runs when you submit it, so call
    `client.flows.run` during the request whose tenant it should have.

    In the following places, name the tenant with `tenant=` or `memory.using(tenant=...)`, or pass
    `ctx.memory` along:

    - In a batch with tasks of several tenants, and in a `threading.Thread` that a tenant's task has
      started, including its pools. Enqueueing, publishing, the memory and `durable_models` raise
      `unknown-tenant` there. Each task of a batch has its own memory, as in `ctx.tasks[0].memory`.
    - In a forked process, and in an asyncio task that outlives its handler. The memory raises
      `unknown-tenant` there, and tasks get the tenant of the handler that started them.
    - In a program that other tasks may share, once its worker process has served a tenant. That is
      a program with a pipe as its stdin, apart from `subprocess.run(input=...)`, and one from
      `os.system` or from `multiprocessing` without a fork. Enqueueing, publishing and the memory
      raise `unknown-tenant` there. If only one task uses the program, set `COORDQ_TENANT` in its
      environment to `ctx.tenant or ""`.
    - In the setup of a resource with `scope="worker"`, in a shared program that was started before
      the first task of a tenant, and in the handler of a judge. These have no tenant, so what they
      add to the memory is global.

    **Listeners** get the tenant of the handler that sent the message, or the `tenant=` of
    `publish`. It applies to their memory and to what they send, but they do not count against the
    tenant's limits. A listener of an event such as `task.failed` has the tenant of that task, or of
    a flow whose tasks all have one tenant. If the task has been deleted by then, its tenant is
    `_unknown`.
    """

    def __init__(self, client: Any) -> None:
        super().__init__(client.engine)
        self._client = client

    @classmethod
    def _for_client(cls, client: Any) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client)

    def list(self) -> builtins.list[TenantView]:
        """Returns the tenants with a weight or with recent or scheduled tasks, sorted by name."""
        return self._read_tenants()

    def _read_tenants(self, *names: str, scheduled: bool = True) -> builtins.list[TenantView]:
        engine = self._engine
        parts = engine.run_on_shards(calls.list_tenants, names=names, scheduled=scheduled)
        return calls.merge_tenants(chain(*parts))

    def _read_names(self) -> builtins.list[str]:
        """Returns the sorted names of the tenants with a weight, or with ready or recent tasks."""
        names: set[str] = set()
        for shard in range(self._engine.shards):
            key = keys.tenants(keys.root(self._engine.namespace, shard))
            names.update(scan_pairs(self._engine, shard, "HSCAN", key))
        return sorted(names)

    def get(self, name: str) -> TenantView:
        """Returns one tenant. Raises NotFound (tenant-not-found), InvalidInput (invalid-name)."""
        if tenants := self._read_tenants(check_name("tenant", name)):
            return tenants[0]
        raise _unknown(name)

    def set_weight(self, name: str, weight: float, *, queue: str = "") -> TenantView:
        """Sets a tenant's weight relative to other tenants, from 0.001 to 1000. The default is 1.

        Args:
            queue: Sets the weight for this queue only. The tenant need not have had a task yet.

        Raises:
            InvalidInput: A value is not valid (`invalid-limit`, `invalid-name`).
        """
        weight = calls.check_weight(weight)
        self._engine.run_on_shards(calls.set_tenant_weight, name, weight, queue=queue)
        return self.get(name)

    def delete(self, name: str, *, queue: str = "") -> None:
        """Deletes the weights and counters of a tenant. Its tasks stay, unlike with `erase`.

        Args:
            queue: Deletes only the weight for this queue, so that the general weight applies again.

        Raises:
            NotFound: There is no such tenant (`tenant-not-found`).
        """
        deleted = self._engine.run_on_shards(calls.set_tenant_weight, name, None, queue=queue)
        if not any(deleted) and queue:
            problem = f"Tenant {name!r} has no weight of its own at queue {queue!r}"
            raise _not_found(problem, tenant=name, queue=queue)
        if not any(deleted):
            raise _unknown(name)

    def erase(self, name: str, *, timeout: Duration = 30, dry_run: bool = False) -> EraseReport:
        """Cancels a tenant's work, and deletes all its data, including schedules and memories.

        This scans the whole namespace, and can be repeated if it is interrupted. It does not keep
        the tenant from coming back, so stop enqueueing for the tenant first.

        It deletes tasks and flows with all that they have stored, large values, history, messages,
        sessions, plans and plan items, schedules, memories, weights and limits. Of the limits, it
        deletes `tenant:NAME` and the keys that tasks declare with `{tenant}`. A plan is erased with
        the tenant that has created or run it, so create shared plans outside handlers.

        It needs the blob store and the cold store of your workers, and the Redis role `admin`. A
        sync handler that still runs after the timeout can enqueue, publish and add memories, so
        erase again once it has ended.

        The report's `problems` say what is left and why. Its `out_of_reach` lists what you have to
        handle yourself, such as backups, logs, and results that other tenants' tasks have read.

        Args:
            timeout: How long to wait for clean-up steps and running handlers, in seconds. After
                that, they lose their tasks and messages. The default is 30.
            dry_run: Whether to only count what would be deleted.

        Raises:
            InvalidInput: A handler has called this for its own tenant.
        """
        with features.loading:
            from coordq.work.jobs.erase._sync.erasure import Erasure
            from coordq.work.jobs.erase.model import DataOwner
        owner = DataOwner(tenant=check_name("tenant", name))
        return Erasure(self._client, owner).run(timeout, dry_run=dry_run)


def _unknown(name: str) -> NotFound:
    problem = f"There is no tenant {name!r}: it has neither recent tasks nor a weight"
    return _not_found(problem, tenant=name)


def _not_found(problem: str, **facts: str) -> NotFound:
    message = f"{problem}. `coordq queue tenant list` lists them."
    return NotFound(message, code="tenant-not-found", **facts)
