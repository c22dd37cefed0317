"""Decides which scopes of the agents' shared memory a caller may read, write and delete from."""

from __future__ import annotations

from contextlib import suppress

from coordq.base.ids import is_id
from coordq.coordination.memory.scopes import ANY_TEAM, MemoryCaller, check_scope, in_tenant
from coordq.coordination.memory.validation import check_forgettable_id
from coordq.coordination.memory.work_history.model import REFINED_TAG, TASK_EVENT_TAG
from coordq.errors import InvalidOption, NotFound
from coordq.interfaces.policy.api import CallerPolicy
from coordq.interfaces.policy.tokens import Caller, permission_denied
from coordq.work.tasks.origin import current_tenant


def hidden_tags(caller: Caller) -> frozenset[str]:
    """Returns the tags of the memory entries that a caller may not read, even in its own scopes.

    A caller that is restricted to a tenant or to certain tasks may not read automatically recorded
    entries. Those entries can contain the exceptions, arguments and results of any task.
    """
    return frozenset({TASK_EVENT_TAG, REFINED_TAG} if caller.is_restricted else ())


class CallerMemory:
    """Restricts the agents' shared memory (`client.memory`) to the scopes that one caller may use.

    These are the `global` scope, the team scopes and the caller's private scope. A caller with a
    tenant gets the tenant's scope instead of `global`, and its other scopes are nested within the
    tenant's scope.
    """

    def __init__(self, policy: CallerPolicy, agent: str) -> None:
        tenant = policy.caller.tenant or current_tenant()  # A tenant's task may start `coordq mcp`.
        self.policy = policy
        self._caller = MemoryCaller(tenant, team="", agent=agent, sees_all_tenants=False)
        self.api = policy.client.memory.using(me=agent or None, tenant=tenant)
        """The memory API, with the agent as author. Pass it only scopes checked by this class."""

    def scope(self, wanted: str = "") -> str:
        """Checks that the caller may use a memory scope, and returns the scope's full name.

        The default is the tenant's scope, or `global` for a caller without a tenant. Raises Refused
        for a forbidden scope.
        """
        if wanted == "agent" and not self._caller.agent:
            raise InvalidOption("The scope 'agent' needs your name as `agent`.", option="scope")
        # Suppress the error from `full_scope`, whose advice about the Python API would not help a
        # remote caller. The code below raises a more suitable error.
        with suppress(InvalidOption):
            scope = self._caller.full_scope(wanted or None)
            if self._has(scope):
                return scope
        if wanted != "tenant":
            check_scope(wanted)  # Report a malformed scope as invalid rather than forbidden.
        own = " or ".join(self._own_scopes())
        raise permission_denied(
            f"The scope {wanted!r:.80} is not yours. Use {own}.", option="scope"
        )

    def search_scopes(self, wanted: str = "") -> list[str]:
        """Returns the memory scopes to search. `*` means all scopes that the caller may read."""
        if wanted not in {"", "*"}:
            return [self.scope(wanted)]
        return [*self._own_scopes(), ANY_TEAM] if wanted == "*" else self._own_scopes()

    async def forget(self, entry_id: str) -> bool:
        """Deletes a memory entry or, given a task ID, the entries about that task.

        Returns False if the entry is missing or the caller may not access it.
        """
        self.policy.require("write")
        entry_id = check_forgettable_id(entry_id)
        try:
            if not is_id(entry_id):
                entry = await self.api.get(entry_id)
                if not self._has(entry.scope):
                    return False
            elif self.policy.caller.is_restricted:
                await self.policy.get_task(entry_id)
        except NotFound:
            return False
        return await self.api.forget(entry_id)

    def _own_scopes(self) -> list[str]:
        """Returns the caller's shared memory scope, followed by its private scope."""
        private = [self._caller.full_scope("agent")] if self._caller.agent else []
        return [self._caller.default_scope, *private]

    def _has(self, scope: str) -> bool:
        team_prefix = in_tenant(self._caller.tenant, "team:")
        return scope.startswith(team_prefix) or scope in self._own_scopes()
