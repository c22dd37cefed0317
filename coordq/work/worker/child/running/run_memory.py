"""Frees the data of a finished run promptly, without relying on the garbage collector.

The collector is triggered by the number of objects, not by their size. It could therefore leave
large arguments in memory for a long time.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from contextvars import Context
from typing import Final

from coordq.base.handler_state import current_claims
from coordq.work.tasks.calls.claim import Claim, ClaimLike, without_data
from coordq.work.tasks.claim_secrets import secrets_of

SMALL_BYTES: Final = 16 * 1024
"""The size up to which a finished run's arguments are not worth freeing explicitly."""
CHECK_AFTER_S: Final = 0.01


class RunClaims(list[ClaimLike]):
    """The list of a run's claims, which is stored in the context variable `current_claims`.

    This list can outlive the run by hours, because objects such as pooled connections may keep a
    copy of the handler's context variables. `release` therefore drops the large data, such as the
    arguments. The task's ID, tenant and secrets remain available.
    """

    __slots__ = ("__weakref__", "is_detached")

    is_detached: bool
    """Whether code that sees these claims may actually be working for another task.

    This is True once the run has ended, and in any process that the run has forked. For example, a
    shared pool keeps the context variables of the run that created it, but later serves other
    tasks.
    """

    def release(self) -> None:
        """Detaches the claims from their run, and schedules freeing their large data.

        This frees the memory even if other code keeps a reference to this list.
        """
        self.is_detached = True
        for claim in self:
            if len(claim.args) > SMALL_BYTES or claim.has_journal or claim.has_checkpoint:
                # Wait briefly before dropping the data, which needs a scan of the arguments for
                # secrets. Python has usually freed the whole list by then, and the scan is avoided.
                loop = asyncio.get_running_loop()
                loop.call_later(CHECK_AFTER_S, _drop_data, weakref.ref(self), context=Context())
                return


def _drop_data(reference: weakref.ref[RunClaims]) -> None:
    claims = reference()
    if claims is None:
        return
    for index, claim in enumerate(claims):
        if isinstance(claim, Claim):
            secrets_of(claim)  # Cache the secrets on the claim before dropping its arguments.
            claims[index] = without_data(claim)
        else:  # This is a message's claim.
            claims[index] = claim.without_data()


def _detach_in_fork() -> None:
    """Records in a forked process that the inherited `current_claims` may no longer apply.

    For example, a process pool that one handler has forked may later do work for other tasks.
    """
    claims = current_claims.get()
    if isinstance(claims, RunClaims):
        claims.is_detached = True


os.register_at_fork(after_in_child=_detach_in_fork)
