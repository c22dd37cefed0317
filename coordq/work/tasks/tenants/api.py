"""`client.tenants`: tenants, and their shares of the queues."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

import builtins
from itertools import chain

from coordq.base.names import check_name
from coordq.engine.api_base import AsyncAPIBase
from coordq.errors import NotFound
from coordq.work.tasks.tenants import calls
from coordq.work.tasks.tenants.calls import TenantView


class AsyncTenantsAPI(AsyncAPIBase):
    """The tenants of a namespace. A task names its tenant with `tenant=`.

    The supervisor removes any tenant that has no weight or backlog, and has started no task for 30
    days.
    """

    async def list(self) -> builtins.list[TenantView]:
        """Returns the tenants with a weight or with recent or scheduled tasks, sorted by name."""
        return await self._read_tenants()

    async def _read_tenants(self, name: str = "") -> builtins.list[TenantView]:
        parts = await self._engine.run_on_shards(calls.list_tenants, name=name, scheduled=True)
        return calls.merge_tenants(chain(*parts))

    async def get(self, name: str) -> TenantView:
        """Returns one tenant. Raises NotFound (tenant-not-found), InvalidInput (invalid-name)."""
        if tenants := await self._read_tenants(check_name("tenant", name)):
            return tenants[0]
        raise _unknown(name)

    async def set_weight(self, name: str, weight: float, *, queue: str = "") -> TenantView:
        """Sets a tenant's weight relative to other tenants, from 0.001 to 1000. The default is 1.

        Args:
            queue: Sets the weight for this queue only. The tenant need not have had a task yet.

        Raises:
            InvalidInput: A value is not valid (`invalid-limit`, `invalid-name`).
        """
        weight = calls.check_weight(weight)
        await self._engine.run_on_shards(calls.set_tenant_weight, name, weight, queue=queue)
        return await self.get(name)

    async def delete(self, name: str, *, queue: str = "") -> None:
        """Deletes the weights and counters of a tenant. Its tasks stay.

        Args:
            queue: Deletes only the weight for this queue, so that the general weight applies again.

        Raises:
            NotFound: There is no such tenant (`tenant-not-found`).
        """
        deleted = await self._engine.run_on_shards(calls.set_tenant_weight, name, None, queue=queue)
        if not any(deleted) and queue:
            problem = f"Tenant {name!r} has no weight of its own at queue {queue!r}"
            raise _not_found(problem, tenant=name, queue=queue)
        if not any(deleted):
            raise _unknown(name)


def _unknown(name: str) -> NotFound:
    problem = f"There is no tenant {name!r}: it has neither recent tasks nor a weight"
    return _not_found(problem, tenant=name)


def _not_found(problem: str, **facts: str) -> NotFound:
    message = f"{problem}. `coordq queue tenant list` lists them."
    return NotFound(message, code="tenant-not-found", **facts)
