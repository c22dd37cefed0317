"""`client.tenants`: how those for whom tasks are done share the queues."""

from __future__ import annotations

import builtins

from coordq.client.async_api.base import AsyncAPIBase
from coordq.client.operations import tenants
from coordq.work.tenants import TenantView


class AsyncTenantsAPI(AsyncAPIBase):
    """The tenants of a namespace. A task names its tenant with `tenant=`."""

    async def list(self) -> builtins.list[TenantView]:
        """Returns all tenants that ever had a task or a weight, by name."""
        return await self._run(tenants.list_tenants(self._shards))

    async def get(self, name: str) -> TenantView:
        """Returns one tenant. Raises NotFound (tenant-not-found), InvalidInput (invalid-name)."""
        return await self._run(tenants.get(self._shards, name))

    async def set_weight(self, name: str, weight: float, *, queue: str = "") -> TenantView:
        """Sets the share of a tenant relative to others: 0.001 to 1000. Default: 1.

        queue: sets it for this queue only. The tenant need not have had a task yet.
        Raises InvalidInput (invalid-limit, invalid-name).
        """
        return await self._run(tenants.set_weight(self._shards, name, weight, queue=queue))

    async def delete(self, name: str, *, queue: str = "") -> None:
        """Deletes the weights and counters of a tenant. Its tasks stay.

        queue: deletes only the weight for this queue, where the general one counts again.
        Raises NotFound (tenant-not-found).
        """
        await self._run(tenants.delete_tenant(self._shards, name, queue=queue))
