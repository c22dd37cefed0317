"""The scopes of the memory, and which of them a caller reads and writes.

A scope is `global`, `team:<name>`, `agent:<name>` or `tenant:<name>`. The teams and agents of a
tenant are inside its scope, as in `tenant:acme/agent:ada`. Names cannot contain a slash.
In a filter, a trailing `*` is a wildcard, as in `team:*`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from coordq.base.names import check_name
from coordq.errors import InvalidOption

GLOBAL: Final = "global"
ALL: Final = "*"
ANY_TEAM: Final = "team:*"
_TENANT: Final = "tenant:"
_INNER: Final = ("team:", "agent:")


def check_scope(scope: object) -> str:
    """Validates and returns a full scope name. Raises InvalidOption or InvalidInput."""
    if not isinstance(scope, str) or not (scope == GLOBAL or scope.startswith((_TENANT, *_INNER))):
        raise InvalidOption(
            f"scope={scope!r:.60}: use 'global', 'team:<name>', 'agent:<name>' or 'tenant:<name>'.",
            option="scope",
        )
    if scope != GLOBAL:
        outer, _, inner = scope.partition("/")
        is_nested = outer.startswith(_TENANT) and inner.startswith(_INNER)
        for part in (outer, inner) if is_nested else (scope,):
            check_name(*part.split(":", 1))
    return scope


def tenant_of(scope: str) -> str:
    """Returns the tenant that a scope belongs to, or "" if there is none."""
    outer, _, _ = scope.partition("/")
    return outer.removeprefix(_TENANT) if outer.startswith(_TENANT) else ""


def in_tenant(tenant: str, scope: str = GLOBAL) -> str:
    """Returns the scope that corresponds to `scope` inside a tenant.

    A team or agent scope is nested, as in `tenant:acme/agent:ada`. Any other scope becomes
    `tenant:acme`. If `tenant` is "", the scope is returned unchanged.
    """
    if not tenant:
        return scope
    return f"{_TENANT}{tenant}/{scope}" if scope.startswith(_INNER) else f"{_TENANT}{tenant}"


def is_whole_tenant(scope: str) -> bool:
    """Returns whether this is a tenant's top-level scope, such as `tenant:acme`."""
    return scope.startswith(_TENANT) and "/" not in scope


def with_inner_scopes(*scopes: str) -> tuple[str, ...]:
    """Returns `scopes`, plus a wildcard for the scopes nested in each tenant's scope.

    For example, "tenant:acme" adds "tenant:acme/*", which matches that tenant's teams and agents.
    """
    tenants = [scope for scope in scopes if is_whole_tenant(scope) and not scope.endswith(ALL)]
    return (*scopes, *(f"{scope}/{ALL}" for scope in tenants))


@dataclass(frozen=True, slots=True)
class MemoryCaller:
    """The tenant, team and agent on whose behalf an operation runs. Unset names are ""."""

    tenant: str
    team: str
    agent: str
    sees_all_tenants: bool
    """Whether the caller has chosen `tenant="*"`. Its `tenant` is then ""."""

    @property
    def default_scope(self) -> str:
        """The scope that a new entry gets unless the caller specifies one."""
        return in_tenant(self.tenant)

    def may_read(self, scope: str) -> bool:
        """Returns whether the caller may see the entries of a scope."""
        return not self.tenant or scope == GLOBAL or tenant_of(scope) == self.tenant

    def full_scope(self, scope: object) -> str:
        """Returns the full name of a scope, or the default scope for None.

        Raises:
            InvalidOption: The scope is not valid, or belongs to another tenant.
        """
        if scope is None:
            return self.default_scope
        names = self._names()
        if isinstance(scope, str) and scope in names:
            if not names[scope]:
                raise InvalidOption(
                    f"scope={scope!r} needs a name: give '{scope}:<name>', or call "
                    f"using({'me' if scope == 'agent' else scope}=...).",
                    option="scope",
                )
            scope = f"{scope}:{names[scope]}"
        checked = check_scope(scope)
        if checked.startswith(_INNER):
            return in_tenant(self.tenant, checked)
        if not self.may_read(checked):
            raise InvalidOption(
                f"The scope {checked!r} is outside the current tenant {self.tenant!r}. To work "
                f"for the other tenant, call using(tenant={tenant_of(checked)!r}).",
                option="scope",
            )
        return checked

    def own_scopes(self) -> tuple[str, ...]:
        """Returns the memory scopes of the caller's tenant, team and agent, as a search filter.

        A caller without any of these names gets an empty filter, which matches every scope.
        """
        kinds = [kind for kind, name in self._names().items() if name]
        return self.filter_scopes(*kinds, *(["tenant"] if self.sees_all_tenants else []))

    def filter_scopes(self, *scopes: object) -> tuple[str, ...]:
        """Converts a search's scope arguments to a filter. An empty filter matches every scope."""
        if ALL in scopes:
            return with_inner_scopes(GLOBAL, self.default_scope) if self.tenant else ()
        return tuple(map(self._filter_scope, scopes))

    def _filter_scope(self, scope: object) -> str:
        if scope == "tenant" and self.sees_all_tenants:
            return f"{_TENANT}{ALL}"
        return in_tenant(self.tenant, ANY_TEAM) if scope == ANY_TEAM else self.full_scope(scope)

    def _names(self) -> dict[str, str]:
        return {"team": self.team, "agent": self.agent, "tenant": self.tenant}
