# Generated from ../tenant.py by scripts/generate: do not edit.
"""Erases what only a tenant has, and no job: schedules, limits and weights."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final
from urllib.parse import unquote

from coordq.errors import NotFound
from coordq.work.jobs.erase._sync.erasure import Eraser
from coordq.work.tasks.options.key_templates import split_template

_LIMIT_STATE: Final = ("bucket:", "window:", "spent:")


class TenantEraser(Eraser):
    """Erases a tenant's schedules, limits and weights. Does nothing for a job."""

    def find(self) -> None:
        """Lists the schedules, and the limits whose keys the tenant fills."""
        self._schedules: list[str] = []
        self._limits: set[str] = set()
        self._limit_keys: list[tuple[int, str]] = []
        if not self.owner.tenant:
            return
        for view in self.client.schedules.list():
            schedule = view.schedule
            if schedule.options.get("tenant") != self.owner.tenant:
                continue
            if schedule.declared_by:
                self.erasure.problems.add(f"Your code declares the schedule {schedule.name!r}.")
            else:
                self._schedules.append(schedule.name)
        is_own = (self._limit_pattern()).fullmatch
        for key, command in (("limits", "HSCAN"), ("pauses", "ZSCAN")):
            names = map(unquote, self.erasure.pairs(0, command, key))
            self._limits.update(filter(is_own, names))
        for shard, key in self.erasure.keys(*_LIMIT_STATE):
            if is_own(unquote(key.partition(":")[2])):
                self._limit_keys.append((shard, key))
        self.erasure.note("schedules", self._schedules)
        self.erasure.note("limits", self._limits)
        self.erasure.note("limits", (unquote(key.partition(":")[2]) for _, key in self._limit_keys))
        with suppress(NotFound):
            tenant = self.client.tenants.get(self.owner.tenant)
            if tenant.weight != 1 or tenant.queues or tenant.started:
                self.erasure.note("weights", [tenant.name])

    def _limit_pattern(self) -> re.Pattern[str]:
        """Matches `tenant:<name>`, and the keys that tasks declare with the field `{tenant}`.

        Any other key may contain the name by chance, like `openai:gpt` for a tenant `gpt`.
        """
        tenant = self.owner.tenant
        tasks = self.client.catalog.list()
        declared = {key for task in tasks for key in task.options.get("limits", ())}
        patterns = [re.escape(f"tenant:{tenant}")]
        for template in (key for key in declared if "{tenant}" in key):
            parts = split_template(template)
            pattern = ""
            for (literal, name), (following, _) in zip(parts, [*parts[1:], ("", "")], strict=True):
                # `KeyTemplate.fill` escapes the separator that follows a value.
                separator = following[:1]
                if name == "tenant":
                    escaped = "".join(f"%{byte:02X}" for byte in separator.encode())
                    value = re.escape(tenant.replace(separator, escaped))
                else:
                    value = f"[^{re.escape(separator)}]*" if separator else ".*"
                pattern += re.escape(literal) + (value if name else "")
            patterns.append(pattern)
        return re.compile("|".join(patterns), re.DOTALL)

    def stop(self, *, force: bool) -> bool:
        """Deletes the schedules, which would start new tasks."""
        for name in self._schedules:
            with suppress(NotFound):
                self.client.schedules.delete(name)
        return False

    def delete(self) -> None:
        """Deletes the limits and weights."""
        for name in self._limits:
            with suppress(NotFound):
                self.client.limits.resume(name)
            with suppress(NotFound):
                self.client.limits.delete(name)
        for shard, key in self._limit_keys:
            self.erasure.command(shard, "UNLINK", key)
        if self.owner.tenant:
            with suppress(NotFound):
                self.client.tenants.delete(self.owner.tenant)
