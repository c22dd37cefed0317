"""Tells a worker which strings to mask in the logs and errors of the tasks that it runs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from coordq.base.handler_state import current_claims
from coordq.base.json_fields import parse_object
from coordq.base.masking import may_have_secrets, secret_texts
from coordq.work.tasks.calls.claim import Claim, ClaimLike
from coordq.work.values.secret_arguments import names_in_headers


def secrets_of(claim: Claim) -> list[str]:
    """Returns the strings to mask for a claim. They are computed on first use and cached."""
    if claim.secrets is None:
        names = claim.secret_names | names_in_headers(claim.spec.headers)
        args = parse_object(claim.args) if may_have_secrets(claim.args, names) else None
        values = [args, claim.secret_defaults]
        claim.secrets = secret_texts(values, names) if any(values) else []
    return claim.secrets


def current_secrets(*claims: ClaimLike) -> list[str]:
    """Returns the strings to mask for the running handler. Outside of a task there are none.

    Args:
        claims: Additional claims whose secrets to mask, for example in a handler's thread.
    """
    # The claim of a listener's message has no arguments, and so no `secrets`.
    all_claims = (*current_claims.get(), *claims)
    task_claims = [claim for claim in all_claims if isinstance(claim, Claim)]
    texts = {text for claim in task_claims for text in secrets_of(claim)}
    # Mask the longest first, because one secret may contain another.
    return sorted(texts, key=len, reverse=True)


@contextmanager
def masking_secrets_of(claim: Claim) -> Iterator[None]:
    """Makes `current_secrets` include this task's secrets for the duration of the block.

    Use it for a task that runs outside a worker, so that secrets are masked in the task's errors.
    An unmasked secret would remain in the history after the task's arguments had been deleted.
    """
    with current_claims.set((*current_claims.get(), claim)):
        yield
