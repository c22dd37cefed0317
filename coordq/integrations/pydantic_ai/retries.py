"""Decides whether and when a failed operation of an agent is tried again."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any, Final

from pydantic_ai import RunContext, exceptions
from pydantic_ai.capabilities import TRANSIENT_MODEL_ERRORS, ModelFallback
from pydantic_ai.durable_exec import is_non_retryable
from pydantic_ai.models.wrapper import WrapperModel

from coordq.integrations.agent_core.provider_errors import meaning_of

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
    is_429 = getattr(error, "status_code", None) == HTTPStatus.TOO_MANY_REQUESTS
    if is_429 or isinstance(error, exceptions.ModelAPIError):
        meaning = meaning_of(error)
        if meaning.is_permanent and meaning.status == HTTPStatus.TOO_MANY_REQUESTS:
            return True
        if (hint := getattr(error, "provider_retry_hint", None)) is not None:
            return not hint
        if meaning.delay_s:
            return False
        # Do not rely on the HTTP status alone. A 400 is normally permanent, but some providers also
        # use it for throttling.
        if meaning.is_permanent and not isinstance(error, TRANSIENT_MODEL_ERRORS):
            return True
    is_final = isinstance(error, _CONTROL_EXCEPTIONS + _REFUSALS) or is_non_retryable(error)
    # A gateway may send its error with HTTP 200, which Pydantic AI then fails to read as an answer.
    is_unreadable = is_final and str(error).startswith("Invalid response from")
    return meaning_of(error).is_permanent if is_unreadable else is_final


def delay_s(error: Exception) -> float:
    """Returns the seconds for which a provider's error asks to wait, or 0."""
    if isinstance(error, exceptions.FallbackExceptionGroup):
        transient = [member for member in error.exceptions if not is_permanent(member)]
        return min(map(delay_s, transient), default=0)
    if not isinstance(error, exceptions.ModelAPIError):
        return 0
    is_rate_limit = isinstance(error, exceptions.ModelRateLimitError)
    return meaning_of(error).delay_s or (is_rate_limit and error.retry_after) or 0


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
