"""Decides whether and when a failed operation of an agent is tried again."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any, Final

from pydantic_ai import RunContext, exceptions
from pydantic_ai.capabilities import TRANSIENT_MODEL_ERRORS, ModelFallback
from pydantic_ai.durable_exec import is_non_retryable
from pydantic_ai.models.wrapper import WrapperModel

from coordq.integrations.agent_core.agent_steps import (
    PERMANENT_STATUSES,
    is_permanent_429,
    retry_after_s,
)
from coordq.work.tasks.control_exceptions import WAIT_MAX_S

_CONTROL_EXCEPTIONS: Final = (
    exceptions.ApprovalRequired,
    exceptions.CallDeferred,
    exceptions.ModelRetry,
    exceptions.RetryModelRequest,
    exceptions.RunCancelled,
    exceptions.SkipModelRequest,
    exceptions.SkipToolExecution,
    exceptions.SkipToolValidation,
    exceptions.ToolFailed,
)
_REFUSALS: Final = (exceptions.ModelRequestRejectedError, exceptions.ModelQuotaExceededError)


def is_permanent(error: Exception) -> bool:
    """Returns whether an error is permanent, so that a retry would not help."""
    if isinstance(error, exceptions.FallbackExceptionGroup):
        return all(map(is_permanent, error.exceptions))
    if is_permanent_429(error):
        return True
    if isinstance(error, exceptions.ModelHTTPError):
        if error.provider_retry_hint is not None:
            return not error.provider_retry_hint
        # Do not rely on the HTTP status alone. A 400 is normally permanent, but some providers also
        # use it for throttling.
        is_transient = isinstance(error, TRANSIENT_MODEL_ERRORS)
        if error.status_code in PERMANENT_STATUSES and not is_transient:
            return True
    return isinstance(error, _CONTROL_EXCEPTIONS + _REFUSALS) or is_non_retryable(error)


def rate_limit_s(error: Exception) -> float:
    """Returns the seconds to wait after a provider's rate limit error, or 0 for other errors."""
    if isinstance(error, exceptions.FallbackExceptionGroup):
        transient = [member for member in error.exceptions if not is_permanent(member)]
        return min(map(rate_limit_s, transient), default=0)
    if not isinstance(error, exceptions.ModelAPIError):
        return 0
    is_429 = getattr(error, "status_code", None) == HTTPStatus.TOO_MANY_REQUESTS
    if is_429 or isinstance(error, exceptions.ModelRateLimitError):
        # Parse the headers ourselves if Pydantic AI found no delay, since it only understands whole
        # seconds.
        seconds = error.retry_after or retry_after_s(getattr(error, "headers", None) or {})
        return min(seconds, WAIT_MAX_S) if seconds > 0 else 0
    return 0


def fallbacks_of(run: RunContext[Any]) -> list[ModelFallback[Any]]:
    """Returns the `ModelFallback` capabilities of a run."""
    return [one for one in run.capabilities.values() if isinstance(one, ModelFallback)]


def count_models(run: RunContext[Any], request: Any) -> int:
    """Returns the number of models that may be tried for a request, including fallbacks."""
    others = [model for fallback in fallbacks_of(run) for model in fallback.models]
    # Remove the request's main model from the fallbacks, because a failed model is not tried again
    # as its own fallback.
    own = request.model
    while own is not None:
        names = request.model_id, own.model_id
        others = [model for model in others if model is not own and model not in names]
        own = own.wrapped if isinstance(own, WrapperModel) else None
    return 1 + len(others)
