"""Finds the tenant for which the caller works. Tasks, messages and the memory all get it here."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any, Final

from coordq.base.blocking_waits import (
    current_claims,
    current_owner,
    owner_of_caller,
    refused_namespace,
    served_namespaces,
)
from coordq.errors import Refused

has_served_tenant: Final = threading.Event()
"""Set once this process has run a handler for any tenant."""


def current_tenant() -> str:
    """Returns the tenant of the handler that has made this call, or "" if there is none.

    Raises:
        Refused: The caller works for a tenant, but it is not known for which (`unknown-tenant`).
    """
    claims = _claims_of_caller()
    if not claims:
        # Such a thread may serve all tasks, so it cannot take the tenant of the one that began it.
        starter = owner_of_caller()
        if starter is not None and any(_tenants_of(starter.claims)):
            raise _unknown_tenant(
                "A tenant's task has started this thread, but a thread does not inherit the "
                "tenant. Use a ThreadPoolExecutor or asyncio.to_thread"
            )
        return ""
    tenants = _tenants_of(claims)
    if len(tenants) > 1:
        raise _unknown_tenant(
            "This batch has tasks of several tenants. Use the memory of each task, as in "
            "ctx.tasks[0].memory"
        )
    return tenants.pop()


def tenant_for_memory() -> str:
    """Returns `current_tenant`, unless the caller may be a helper that several tasks share.

    Raises:
        Refused: As for `current_tenant`, and for such a helper in a worker that serves tenants.
    """
    tenant = current_tenant()
    if has_served_tenant.is_set():
        claims = _claims_of_caller()
        # A plain thread inherits no context variable, not even those of the worker.
        is_plain_thread = served_namespaces and not claims and refused_namespace.get() is None
        if is_plain_thread or getattr(claims, "is_detached", False):
            raise _unknown_tenant(
                "This worker serves tenants, and this code runs outside of a task or has outlived "
                "it. Pass it ctx.memory"
            )
    return tenant


def _claims_of_caller() -> Sequence[Any]:
    """Returns the claims of this context, or those of the handler that submitted a pool's call."""
    owner = current_owner.get(None)
    return current_claims.get() or (owner.claims if owner else ())


def _tenants_of(claims: Sequence[Any]) -> set[str]:
    specs = [getattr(claim, "spec", None) for claim in claims]
    return {getattr(spec, "tenant", "") for spec in specs}


def _unknown_tenant(problem_and_advice: str) -> Refused:
    return Refused(
        f"{problem_and_advice}, or name the tenant with tenant= or memory.using(tenant=...).",
        code="unknown-tenant",
    )
