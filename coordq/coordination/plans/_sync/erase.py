# Generated from ../erase.py by scripts/generate: do not edit.
"""The plans' part of erasing a job or a tenant; see `work/jobs/erase/erasure.py`."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from coordq.base.json_fields import parse_object
from coordq.coordination.memory import calls as memory_calls
from coordq.coordination.plans import calls
from coordq.coordination.plans.calls import PlanCursor
from coordq.coordination.plans.tasks.model import CLAIM_TASK
from coordq.engine.call import as_text, chunks
from coordq.errors import CoordqError, NotFound, RedisUnreachable
from coordq.work.jobs.erase._sync.erasure import Eraser, Erasure


class PlanEraser(Eraser):
    """Erases the plans that the owner has created, and its items in other plans."""

    deletes_last = True

    def __init__(self, erasure: Erasure) -> None:
        super().__init__(erasure)
        self._unusable: set[str] = set()

    def find(self) -> None:
        """Reads who has created each plan, and the items of the others' plans."""
        self._plans: list[PlanCursor] = []
        self._items: dict[PlanCursor, set[str]] = {}
        for shard, key in self.erasure.keys("plan:"):
            plan = PlanCursor(key.removeprefix("plan:"), shard)
            fields = self.erasure.command(shard, "HMGET", key, "tenant", "job", "driver_tenant")
            tenant, job_id, driver_tenant = as_text(fields)
            # Once a tenant has run a whole plan, no other tenant can.
            if self.owner.has(tenant or driver_tenant, job_id):
                self._plans.append(plan)
            elif plan.name not in self._unusable:
                with self._reporting_errors(plan):
                    if items := self._find_items(plan):
                        self._items[plan] = items
        self.erasure.note("plans", self._plans)
        for plan in self._plans:
            self._adopt_claims(plan, None)
        for plan, items in self._items.items():
            self.erasure.note("plan items", ((plan, item) for item in items))
            self._adopt_claims(plan, items)

    @contextmanager
    def _reporting_errors(self, plan: PlanCursor) -> Iterator[None]:
        """Keeps a plan that cannot be read or edited from stopping the whole erase."""
        try:
            yield
        except NotFound:
            pass
        except RedisUnreachable:
            raise
        except CoordqError as error:
            self._unusable.add(plan.name)
            self.erasure.problems.add(f"Items may be left in the plan {plan.name!r}. {error}")

    def _find_items(self, plan: PlanCursor) -> set[str]:
        """Returns the items that the owner has added, even if they were removed since.

        An item that no handler has added belongs to its task, or to the tenant in its options.
        """
        origins = self.erasure.pairs(plan.shard, "HSCAN", f"plan-origins:{plan.name}")
        copy = self.client.plans.get(plan.name)
        owners = {}
        for item in copy:
            is_owned = item.task_id in self.erasure.ids or item.earlier_task_id in self.erasure.ids
            owners[item.id] = is_owned or self.owner.has(item.options.get("tenant"), "")
        for name, origin in origins.items():
            edit, tenant, job_id = origin.split(" ")
            added_by = copy._replica.generation.item(name).added_by  # noqa: SLF001
            if name not in copy or edit in added_by or not edit:
                owners[name] = self.owner.has(tenant, job_id)
        return {name for name, is_owned in owners.items() if is_owned}

    def stop(self, *, force: bool) -> bool:
        """Marks the items, so that a repeated erase finds them when their tasks are gone."""
        origin = f" {self.owner.tenant} {self.owner.job}"
        for plan, items in self._items.items() if force else ():
            for page in chunks(items):
                self.engine.run(calls.note_origins(plan, ((item, origin) for item in page)))
        return False

    def delete(self) -> None:
        """Deletes the plans and items, with their snapshots."""
        for plan in self._plans:
            self._forget_snapshots(plan)
            self.client.plans.delete(plan.name)
            self._forget_snapshots(plan)  # The leader may just have taken another.
        for plan, items in self._items.items():
            with self._reporting_errors(plan):
                self._remove_items(plan, items)

    def _remove_items(self, plan: PlanCursor, items: set[str]) -> None:
        with self.client.plans.open(plan.name, me="erase", create=False) as replica:
            replica._replica.erased_items = items  # noqa: SLF001 - not for users
            for item in items:
                if item in replica:
                    replica.remove(item)
            replica.trim()  # The earlier edits still have the items' values.
            replica.refresh()
        self._forget_snapshots(plan)
        shard = plan.shard
        key = f"plan-conflicts:{plan.name}"
        for conflict in self.erasure.items(shard, key):
            fields = parse_object(conflict)
            if str(fields.get("item")) in items or str(fields.get("other")) in items:
                self.erasure.command(shard, "LREM", key, 1, conflict)
        key = f"plan-events:{plan.name}"
        for entry_id, event in self.erasure.entries(shard, key):
            if event.get("event", "").partition(" ")[0] in items:
                self.erasure.command(shard, "XDEL", key, entry_id)
        for page in chunks(items):
            self.erasure.command(shard, "HDEL", f"plan-origins:{plan.name}", *page)

    def _adopt_claims(self, plan: PlanCursor, items: Collection[str] | None) -> None:
        """Adopts the placeholder tasks of claims, which copy the `items` (None for all)."""
        stored = self.erasure.pairs(plan.shard, "HSCAN", f"plan-item-tasks:{plan.name}")
        for field, entry in stored.items():
            kind, _, item = field.partition(":")
            task_id, _, rest = entry.partition(" ")
            is_claim = kind == "item" and rest.startswith(f"{CLAIM_TASK} ")
            if is_claim and (items is None or item in items):
                self.erasure.adopted.add(task_id)

    def _forget_snapshots(self, plan: PlanCursor) -> None:
        """Forgets the plan's snapshots in the memory, which have the titles of its items."""
        shard = memory_calls.SHARD
        for row in self.erasure.pairs(shard, "ZSCAN", "memory:plan-snapshots"):
            entry_id, name, *_ = row.split(" ")
            if name == plan.name:
                self.client.memory.using(tenant="").forget(entry_id)
                self.erasure.command(shard, "ZREM", "memory:plan-snapshots", row)
