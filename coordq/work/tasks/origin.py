"""What a handler passes on to the tasks, flows, plan items and messages that it causes.

An `Origin` carries the tenant, the job, the budgets and the trace across each of those edges.
`TaskTemplate.caused_by` applies it to a task, and the bus's `new_template` to a message. A task's
keys depend on its tenant, so `with_current_tenant` sets that before the template is built.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from coordq.base import settings, tracing
from coordq.base.handler_state import (
    UNKNOWN_TENANT,
    claims_of_caller,
    current_step,
    has_served_tenant,
    is_served,
    owner_of_caller,
    served_namespaces,
    task_namespace,
)
from coordq.base.names import check_name
from coordq.errors import Refused
from coordq.work.tasks.options.spec import MessageChain

if TYPE_CHECKING:
    from coordq.base.claim_protocols import CurrentClaim


class Origin(NamedTuple):
    """What new work inherits from the handler that causes it."""

    tenant: str = ""
    job: str = ""
    """The ID of the handler's job, or "" if the new work starts a job of its own."""
    is_clean_up: bool = False
    """Whether a clean-up step has caused the work, which then outlives a cancel of the job."""
    budgets: tuple[str, ...] = ()
    """The IDs of the tasks whose budgets the work counts against, outermost first."""
    trace: Mapping[str, str] = MappingProxyType({})
    """The W3C trace context and baggage."""
    chain: MessageChain | None = None

    @classmethod
    def of(cls, claim: CurrentClaim) -> Origin:
        """Returns what a running task or listener passes on."""
        step = current_step.get()
        is_in_own_span = tracing.is_in_span_of(claim)
        return cls(
            tenant=claim.spec.tenant,
            job=job_of(claim),
            is_clean_up=claim.spec.is_clean_up or (step is not None and step.outlives_cancel),
            budgets=claim.spec.budget_owners(claim.id),
            trace=tracing.current_context() if is_in_own_span else tracing.context_of(claim),
            chain=MessageChain.of([claim]),
        )

    @classmethod
    def of_caller(cls, namespace: str = "") -> Origin:
        """Returns what the calling code passes on to work in `namespace`, by default its own.

        A batch of several tasks passes on no job and no budget, and neither reaches another
        namespace.
        """
        claims = claims_of_caller()
        if not claims and tracing.tracer is None:
            return NO_ORIGIN
        if len(claims) == 1 and (not namespace or is_served(namespace)):
            return cls.of(claims[0])
        return cls(trace=tracing.current_context(), chain=MessageChain.of(claims))

    def for_tenant(self, tenant: str) -> Origin:
        """Returns what work of `tenant` inherits.

        A job has one tenant, who may read, cancel and erase all of it. So work for another tenant
        starts a new job.
        """
        return self if tenant == self.tenant else self.without_job()

    def without_job(self) -> Origin:
        """Returns the origin of work that starts a new job, but keeps the rest."""
        return self._replace(job="", is_clean_up=False)


NO_ORIGIN: Final = Origin()


def job_of(claim: CurrentClaim) -> str:
    """Returns the ID of a handler's job, or "" for a listener whose message belongs to none."""
    return claim.spec.job if claim.message is not None else claim.spec.job_id(claim.id)


def current_tenant() -> str:
    """Returns the tenant of the handler that has made this call, or "" if there is none.

    This function supplies the tenant for new tasks, messages and accesses to agent memory.

    Raises:
        Refused: The caller belongs to a tenant that cannot be determined (`unknown-tenant`).
    """
    claims = claims_of_caller()
    if not claims:
        # Reject calls from a background thread that a tenant's task started. The thread may go on
        # to serve other tenants' tasks, so it is not safe to assume the starting task's tenant.
        starter = owner_of_caller()
        if starter is not None and any(_tenants_of(starter.claims)):
            raise _unknown_tenant(
                "A tenant's task has started this thread, but a thread does not inherit the "
                "tenant. Use a ThreadPoolExecutor or asyncio.to_thread"
            )
        return _tenant_of_process()
    tenants = _tenants_of(claims)
    if len(tenants) > 1:
        raise _unknown_tenant(
            "This batch has tasks of several tenants. Use the memory of each task, as in "
            "ctx.tasks[0].memory"
        )
    return tenants.pop()


def _tenant_of_process() -> str:
    """Returns the tenant of the task that has started this process, or "" if there is none."""
    tenant = settings.get("TENANT") or ""
    if tenant != UNKNOWN_TENANT:
        return tenant and check_name("tenant", tenant)
    if served_namespaces:  # A worker sets this value for its subprocesses, and not for itself.
        return ""
    raise _unknown_tenant(
        "A worker that serves tenants has started this process in a way that lets several tasks "
        "use it. Start it with subprocess.run, pass it COORDQ_TENANT"
    )


def tenant_for_memory() -> str:
    """Returns the tenant to use for a call to the memory API.

    This is `current_tenant` with a stricter check. In a worker that serves tenants, code that runs
    outside a task or outlives its task could be acting for any tenant, and is rejected.

    Raises:
        Refused: The caller's tenant cannot be determined (`unknown-tenant`).
    """
    tenant = current_tenant()
    if has_served_tenant.is_set():
        claims = claims_of_caller()
        # Detect a plain `threading.Thread` inside a worker. Such a thread inherits no context
        # variables, so it has neither claims nor a `task_namespace`.
        is_plain_thread = served_namespaces and not claims and task_namespace.get() is None
        if is_plain_thread or getattr(claims, "is_detached", False):
            raise _unknown_tenant(
                "This worker serves tenants, and this code runs outside of a task or has outlived "
                "it. Pass it ctx.memory"
            )
    return tenant


def _tenants_of(claims: Sequence[CurrentClaim]) -> set[str]:
    return {claim.spec.tenant for claim in claims}


def _unknown_tenant(problem_and_advice: str) -> Refused:
    return Refused(
        f"{problem_and_advice}, or name the tenant with tenant= or memory.using(tenant=...).",
        code="unknown-tenant",
    )


def with_tenant(options: Mapping[str, Any], inherited: str) -> Mapping[str, Any]:
    """Adds the `inherited` tenant to the options, unless they already specify a tenant.

    Call this before filling the task's keys, which depend on the tenant.
    """
    if inherited and options.get("tenant") is None:
        return {**options, "tenant": inherited}
    return options


def with_current_tenant(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Adds the result of `current_tenant()` to the options, unless they specify a tenant."""
    if options.get("tenant") is not None:
        return options
    return with_tenant(options, current_tenant())
