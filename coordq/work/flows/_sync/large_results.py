# Generated from ../large_results.py by scripts/generate: do not edit.
"""Prepares a large task result before it is committed.

The worker evaluates the flow's edge conditions on the result, or moves the result to the blob
store.
"""

from __future__ import annotations

from dataclasses import replace

from coordq.engine.sync_engine import Engine
from coordq.errors import PayloadTooLarge
from coordq.work.flows._sync.lookup import get_flow_view
from coordq.work.flows.condition_eval import encode_condition_values
from coordq.work.tasks.blobs._sync.api import store
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.calls.finish import DECODED_MAX, TaskOutcome
from coordq.work.values.payload import PAYLOAD_MAX


def store_result(engine: Engine, claim: Claim, outcome: TaskOutcome) -> TaskOutcome:
    """Prepares a large task result for storage, and returns the outcome to commit.

    If the result fits in Redis, any edge conditions on it are evaluated here, so that Redis need
    not decode it. A larger result is moved to the blob store.

    Raises the errors of `store`, and PayloadTooLarge if a condition must read too large a result.
    """
    body = outcome.body
    if DECODED_MAX < len(body) <= PAYLOAD_MAX and claim.spec.conditions:
        return replace(
            outcome, condition_values=encode_condition_values(claim.spec.conditions, body)
        )
    if len(body) > PAYLOAD_MAX and claim.spec.flow:
        flow = get_flow_view(engine, claim.spec.flow, nodes=True)
        read = {edge.parent: edge.condition for edge in flow.edges if edge.condition}
        # If a node fails, the conditions that read its result read its fallback's result instead.
        # A fallback is listed after its node, so one pass also covers fallbacks of fallbacks.
        for node in flow.nodes:
            if node.fallback and node.id in read:
                read[node.fallback] = read[node.id]
        if condition := read.get(claim.id):
            raise PayloadTooLarge(
                f"Task {claim.name!r} returned {len(body):,} bytes of JSON, but the condition "
                f"{condition!r} can only read a result of up to {PAYLOAD_MAX:,}. Put the condition "
                "on a task that takes this result and returns a small one.",
                code="result-too-large",
                size=len(body),
            )
    description = f"The result of task {claim.name!r}"
    return replace(outcome, body=store(engine, claim.id, body, description))
