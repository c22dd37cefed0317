"""Decides what a provider's error means for a model call: wait, retry or give up.

SDKs and frameworks wrap an error in many ways, and some keep only its text. So the codes and
delays that a provider writes into a body are looked for in that text.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from traceback import walk_tb
from typing import Any, Final, NamedTuple

from coordq.base import clock
from coordq.base.masking import find_secrets, mask_texts
from coordq.integrations.agent_core.agent_steps import in_model_call
from coordq.work.replay.current import current_context
from coordq.work.replay.errors.final_errors import causes, is_marked_final, mark_final
from coordq.work.replay.steps.steps import set_temporarily
from coordq.work.tasks.control_exceptions import ControlException, RateLimited, Snooze

_STATUS_OF_CODES: Final = {
    "insufficient_quota|rate_limit_exceeded|rate_limit_error|too_many_requests": 429,
    "resource_exhausted|ThrottlingException": 429,
    "overloaded_error|server_is_overloaded|slow_down|ServiceUnavailableException": 503,
    "authentication_error|invalid_api_key": 401,
    "billing_error": 402,
    "permission_error|permission_denied|AccessDeniedException": 403,
    "not_found_error|model_not_found": 404,
    "request_too_large": 413,
    "invalid_request_error|invalid_request|invalid_prompt|invalid_argument": 400,
    "context_length_exceeded|ValidationException": 400,
}
"""The HTTP status that an error inside a stream would have had. The first match counts."""
_PERMANENT_STATUSES: Final = frozenset({400, 401, 402, 403, 404, 413, 422})
_WAITING_STATUSES: Final = frozenset({402, 429, 503, 529})
"""These mean "wait" if they name a delay. OpenRouter sends 402 for too many running requests."""
_PERMANENT_429: Final = re.compile("insufficient_quota|Request too large")
"""The account has no credit, or a single request is larger than the rate limit allows."""

_NUMERIC_CODE: Final = re.compile(r"""\bcode['"]?[:=] ?['"]?([45]\d\d)\b""")
_AMOUNT: Final = r"(\d+(?:\.\d+)?) ?(ms|milli|s|m|h)"
_DELAY: Final = re.compile(rf"(?i)(?:retryDelay\W+|(?:try again|retry) (?:in|after) )({_AMOUNT})+")
"""Matches Google's `"retryDelay": "34s"`, "try again in 1m3.5s" and "retry after 4 seconds"."""
_UNIT_S: Final = {"ms": 0.001, "milli": 0.001, "s": 1, "m": 60, "h": 3600}

PAUSE_MAX_S: Final = 120
"""How long one request may pause a limit for the whole fleet, in all its tries together."""
PAUSES_MAX: Final = 10
FREE_WAITS_MAX: Final = 20
"""How often a request may wait without using an attempt. It may be too large ever to fit."""
DELAY_MAX_S: Final = 86_400
"""Delays from here on are ignored. Azure names a whole day for a limit of tokens per minute."""

_SECRET_HEADER: Final = re.compile(r"auth|key|token|secret|cookie", re.IGNORECASE)
"""Gateways have their own names for the header with a key, such as `Helicone-Auth`."""
_CREDENTIAL: Final = re.compile(r"[^\s;=]{8,}")
"""Shorter words are placeholders, such as "none", or schemes. Masking them would garble errors."""


class Meaning(NamedTuple):
    """What an error means. If it has no delay and is not permanent, it is an ordinary failure."""

    status: int | None
    delay_s: float = 0
    is_permanent: bool = False


def meaning_of(error: BaseException) -> Meaning:
    """Looks up the error of a model call, however its SDK and framework have wrapped it."""
    wrapped = list(causes(error, only_wrapped=True))
    text = " ".join(f"{one} {getattr(one, 'body', '')}" for one in wrapped)
    status, headers = next(filter(None, map(_http_answer, wrapped)), (None, {}))
    status = status or status_in(text)
    if status in _WAITING_STATUSES:
        if _PERMANENT_429.search(text):
            return Meaning(status, is_permanent=True)
        if (delay_s := retry_after_s(headers) or _delay_in(text)) > 0:
            return Meaning(status, delay_s)
    return Meaning(status, is_permanent=status in _PERMANENT_STATUSES)


def _http_answer(error: Any) -> tuple[int, Mapping[str, str]] | None:
    """Returns the status and the headers of an SDK's error, unless it came inside HTTP 200."""
    response = getattr(error, "response", None)
    status: Any = getattr(error, "status_code", None) or getattr(response, "status_code", None)
    headers = getattr(response, "headers", None) or getattr(error, "headers", None)
    match response:
        case {"ResponseMetadata": {"HTTPStatusCode": status, "HTTPHeaders": headers}}:
            pass  # botocore
    is_failure = isinstance(status, int) and status >= HTTPStatus.MULTIPLE_CHOICES
    return (status, headers or {}) if is_failure else None


def status_in(text: str) -> int | None:
    """Returns the HTTP status that belongs to the code in an error's text, if it has one."""
    if number := _NUMERIC_CODE.search(text):
        return int(number[1])
    for codes, status in _STATUS_OF_CODES.items():
        if re.search(rf"(?i)\b({codes})\b", text):
            return status
    return None


def _delay_in(text: str) -> float:
    found = _DELAY.search(text)
    amounts = re.findall(_AMOUNT, found[0].lower()) if found else ()
    return sum(float(number) * _UNIT_S[unit] for number, unit in amounts)


def retry_after_s(headers: Mapping[str, str]) -> float:
    """Returns the seconds to wait according to the Retry-After headers.

    Returns 0 if there is no valid header, and a negative number if the header's date has passed.
    """
    with suppress(KeyError, ValueError):
        return float(headers["retry-after-ms"]) / 1000
    with suppress(KeyError, ValueError):
        return float(headers["retry-after"])
    with suppress(KeyError, ValueError):
        date = parsedate_to_datetime(headers["retry-after"])
        return date.timestamp() - clock.redis_now_ms() / 1000
    return 0


def earlier_waits() -> list[float]:
    """Returns the seconds of each wait that the running step has had, in all its runs."""
    step = current_context()._step  # noqa: SLF001 - internal API
    return step.scope.run.journal.provider_waits.get(step.id, []) if step else []


def wait_if_asked(error: Exception, delay_s: float) -> None:
    """Raises the exception that repeats the running step after a provider's delay.

    Returns if the error has to count as a failed attempt instead.
    """
    step, waits = current_context()._step, earlier_waits()  # noqa: SLF001 - internal API
    if step is None or not 0 < delay_s < DELAY_MAX_S or len(waits) >= FREE_WAITS_MAX:
        return
    step.waits_for_provider = True
    if len(waits) >= PAUSES_MAX:
        # A busy provider names delays of milliseconds, which would use up the waits at once.
        delay_s = max(delay_s, step.options.backoff.delay(len(waits) - PAUSES_MAX + 1))
    elif sum(waits) + delay_s <= PAUSE_MAX_S:
        raise RateLimited(delay_s) from error
    raise Snooze(delay_s) from error  # Only this request waits, since it may be the cause.


async def ask_provider(request: Awaitable[Any], http_request: Any = None) -> Any:
    """Awaits a request to a model provider inside a step, and acts on what its error means.

    Pass `http_request` if the errors do not refer to it, so that its credentials are masked.
    """
    try:
        with set_temporarily(in_model_call, True):  # noqa: FBT003 - it is the value
            return await request
    except ControlException:
        raise
    except Exception as error:
        mask_credentials(error, http_request)
        meaning = meaning_of(error)
        if meaning.is_permanent or is_marked_final(error):
            mark_final(error)
        else:
            wait_if_asked(error, meaning.delay_s)
        raise


def stop_boto_retries(client: Any) -> None:
    """Keeps a client of boto3 from retrying inside model steps, unless the user has set retries."""

    def needs_retry(**_: Any) -> bool | None:
        return False if in_model_call.get() else None  # None leaves the decision to boto3.

    with suppress(AttributeError):  # It is another kind of client.
        if "total_max_attempts" not in client.meta.config.retries:
            event = "needs-retry.bedrock-runtime"
            client.meta.events.register_first(event, needs_retry, unique_id="coordq")


def mask_credentials(error: Exception, http_request: Any = None) -> None:
    """Masks the API keys and cookies of a failed request in its error, which will be stored.

    Some servers repeat a wrong key, and httpx quotes a malformed one.
    """
    errors = list(causes(error))
    responses = [vars(one).get("response") for one in errors]
    # OpenAI's SDK removes the key from the request in its error, but not from the error's text.
    # The request that it has really sent is still a variable in the traceback.
    frames = [frame for one in errors for frame, _ in walk_tb(one.__traceback__)]
    variables = [value for frame in frames for value in frame.f_locals.values()]
    sent = [value for value in variables if str(type(value).__module__).startswith("httpx")]
    owners = [http_request, *errors, *responses, *sent]
    secrets = [key for one in owners for key in _credentials_of(one)]
    # Pydantic AI and botocore copy the headers of the response into their errors.
    fields = find_secrets([vars(one) for one in errors])
    secrets += [text for name, text in fields if name.lower() == "set-cookie"]
    secrets.sort(key=len, reverse=True)  # One secret may contain another.
    for one in errors:
        one.args = tuple(mask_texts(one.args, secrets))
        for name, value in vars(one).items():
            if type(value) in {str, dict, list}:
                vars(one)[name] = mask_texts(value, secrets)
    for response in responses:
        if body := getattr(response, "_content", None):  # The body is stored too.
            masked = mask_texts(body.decode("latin-1"), secrets)
            vars(response)["_content"] = masked.encode("latin-1")


def _credentials_of(owner: Any) -> list[str]:
    """Returns the credentials in an httpx request, or in the request of an error or a response."""
    try:
        request = getattr(owner, "request", owner)
        fields = [*request.headers.items(), *request.url.params.items()]
    except AttributeError, RuntimeError:  # httpx raises RuntimeError if there is no request.
        return []
    values = [value for name, value in fields if _SECRET_HEADER.search(name)]
    return _CREDENTIAL.findall(" ".join(values))
