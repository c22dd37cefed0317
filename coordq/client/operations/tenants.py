"""Operations on tenants, shared by both clients."""

from __future__ import annotations

from coordq.client.operations.operation import Operation
from coordq.errors import NotFound
from coordq.work import tenants
from coordq.work.tenants import TenantPage, TenantView


def list_tenants(shards: int) -> Operation[list[TenantView]]:
    """Reads all tenants that ever had a task or a weight, by name."""
    parts: list[TenantView] = []
    for shard in range(shards):
        found: dict[str, TenantView] = {}
        cursor = "0"
        while True:
            page: TenantPage = yield tenants.list_tenants(shard, cursor)
            found |= {view.name: view for view in page.tenants}
            cursor = page.cursor
            if cursor == "0":
                break
        parts += found.values()
    return tenants.merge_tenants(parts)


def get(shards: int, name: str) -> Operation[TenantView]:
    """Reads one tenant. Raises NotFound (tenant-not-found)."""
    parts: list[TenantView] = []
    for shard in range(shards):
        part: TenantView | None = yield tenants.get_tenant(shard, name)
        parts += [part] if part is not None else []
    if not parts:
        raise _unknown(name)
    return tenants.merge_tenants(parts)[0]


def set_weight(shards: int, name: str, weight: float, *, queue: str) -> Operation[TenantView]:
    """Sets the weight of a tenant at one queue, or at all with ""."""
    for shard in range(shards):
        yield tenants.set_tenant_weight(shard, name, weight, queue=queue)
    return (yield from get(shards, name))


def delete_tenant(shards: int, name: str, *, queue: str) -> Operation[None]:
    """Deletes weights and counters of a tenant, or its weight at one queue.

    Raises NotFound (tenant-not-found).
    """
    known = False
    for shard in range(shards):
        known |= yield tenants.delete_tenant(shard, name, queue=queue)
    if not known and queue:
        raise NotFound(
            f"Tenant {name!r} has no weight of its own at queue {queue!r}. "
            "`coordq queue tenant list` lists them.",
            code="tenant-not-found",
            tenant=name,
            queue=queue,
        )
    if not known:
        raise _unknown(name)


def _unknown(name: str) -> NotFound:
    return NotFound(
        f"There is no tenant {name!r}: it never had a task or a weight. "
        "`coordq queue tenant list` lists them.",
        code="tenant-not-found",
        tenant=name,
    )
