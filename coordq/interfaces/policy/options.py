"""Checks the task options that a caller has sent.

The `caller` column in `options/table.py` defines what a caller may do with each option.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.base.durations import as_seconds
from coordq.base.json_fields import plain
from coordq.base.number_validation import is_number
from coordq.engine.codes import END_NOTICE
from coordq.errors import InvalidOption
from coordq.interfaces.policy.routing import SPENDING_OPTIONS
from coordq.interfaces.policy.tokens import Caller, permission_denied
from coordq.work.claims.model import PLAN_ITEMS_QUEUE
from coordq.work.tasks import end_notices
from coordq.work.tasks.options.key_templates import templates_in
from coordq.work.tasks.options.model import DEFAULTS, merge_options
from coordq.work.tasks.options.spec import MAX_ATTEMPTS
from coordq.work.tasks.options.table import DEPENDS_ON, DURATION_OPTIONS, OPTIONS, UNSET_BY_NONE

RESULT_TTL_S: Final = 86_400
"""The default result lifetime, which is long because remote callers may fetch results late."""
_RESERVED_QUEUES: Final = {PLAN_ITEMS_QUEUE: "the items of plans", END_NOTICE.QUEUE: "hooks"}
RESERVED_HEADERS: Final = ("a2a-", "coordq-")
"""Header prefixes that callers may not set, because handlers and workers trust such headers."""

_DEDUPLICATION: Final = frozenset({"unique", "unique_for", "on_duplicate"})
_REPLACING: Final = ("replace", "debounce", "keep-last")
_RUN_BOUNDS: Final = ("timeout", "total_timeout", "max_attempts")
_CEILINGS: Final = {"max_attempts": MAX_ATTEMPTS, "result_ttl": RESULT_TTL_S}
"""The highest values that a caller may request if the task does not declare the option."""


def check_options(
    caller: Caller, name: str, options: Mapping[str, Any], declared: Mapping[str, Any] | None
) -> None:
    """Raises Refused (permission-denied) if the caller may not set these options on the task.

    Args:
        declared: The task's own options, or None if no worker has declared the task.
    """
    may_choose_queue = not (caller.tenant if declared is None else caller.is_restricted)
    for option, value in options.items():
        if option not in OPTIONS and option != DEPENDS_ON:
            DEFAULTS.merge(**{option: value})  # This raises an error with a spelling suggestion.
        if option == "tenant":
            problem = "" if value == caller.tenant else "the token decides the tenant"
        elif option == "queue" and str(value) in _RESERVED_QUEUES:
            problem = f"that queue is only for {_RESERVED_QUEUES[value]}"
        elif option == "queue" and not may_choose_queue:
            is_own = value == (declared or {}).get(option, DEFAULTS.queue)
            problem = "" if is_own else "another queue would have other limits"
        elif declared is None and _needs_declaration(caller, option, value):
            problem = "it would override what a worker declares later"
        else:
            problem = _problem(option, value, declared or {})
        if problem:
            raise permission_denied(
                f"A caller cannot set the option {option!r} of task {name!r:.80} like this: "
                f"{problem}. Leave the option out.",
                option=option,
            )
    # A null would unset a default of the server, such as the default queue.
    for option, value in options.items():
        if value is None and option in UNSET_BY_NONE:
            raise InvalidOption(f"{option} cannot be null: leave it out.", option=option)


def _needs_declaration(caller: Caller, option: str, value: object) -> bool:
    """Returns True if the caller may set this option only on a task that a worker has declared.

    Without a declaration, there is no budget, timeout or other bound to check the caller's value
    against.
    """
    if option in SPENDING_OPTIONS:
        return True
    # For timeouts and attempts, require a declaration only if the caller is restricted to a tenant
    # or to certain tasks. Other callers must be able to set these options on tasks for outside
    # agents, and such tasks are never declared.
    may_run_longer = option in _RUN_BOUNDS and (option, value) != ("max_attempts", 1)
    return caller.is_restricted and may_run_longer


def _problem(option: str, value: Any, declared: Mapping[str, Any]) -> str:
    """Returns why an option's value is not allowed, or "" if it is allowed."""
    if option in DURATION_OPTIONS:
        value = as_seconds(value)
    may = "set" if option == DEPENDS_ON else OPTIONS[option].caller
    if may == "set" or (option, value) == ("on_full", "reject"):
        return ""
    own_value = declared.get(option, getattr(DEFAULTS, option))
    # Allow a value that equals the task's declared value, since it changes nothing. A value with a
    # placeholder, such as "api:{customer}", is an exception. Placeholders are filled in only in
    # declared values, so the same string from a caller would select a different limiter.
    is_comparable = option != "backoff" and not templates_in({option: own_value})
    if is_comparable and plain(value) == plain(own_value):
        return ""
    if may == "lower":
        return _ceiling_problem(option, value, declared.get(option))
    if may == "add":
        return _headers_problem(value, end_notices.without_header(declared.get(option)))
    if may == "set-unless-declared":
        deciding = "unique" if option in _DEDUPLICATION else option
        return f"the task declares its own {deciding!r}" if declared.get(deciding) else ""
    return "only the task's own declaration decides it"


def _ceiling_problem(option: str, value: object, declared: float | None) -> str:
    zero_is_unlimited = OPTIONS[option].default == 0
    if declared is None or (zero_is_unlimited and declared == 0):
        declared = _CEILINGS.get(option, float("inf"))
    if is_number(value, 0, declared) and not (zero_is_unlimited and value == 0):
        return ""
    return f"it must be a positive number of at most {declared:g}"


def _headers_problem(headers: Any, declared: Mapping[str, str]) -> str:
    DEFAULTS.merge(headers=headers)  # This validates the headers.
    if declared and headers is None:
        return "the task declares headers"
    for header, text in (headers or {}).items():
        # Reject a quotation mark in a header name. The Lua scripts find a header by searching the
        # JSON for its quoted name, so such a name could be mistaken for another header.
        if '"' in header:
            return f"the name of the header {header!r:.60} has a quotation mark"
        if header.lower().startswith(RESERVED_HEADERS) or declared.get(header, text) != text:
            return f"the header {header!r:.60} is set by the server or by the task"
    return ""


def for_enqueue(
    caller: Caller, options: Mapping[str, Any], declared: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the options to enqueue with, including the caller's tenant and server defaults."""
    completed = dict(options)
    # Remove the key, because `tenant=None` would override the task's declared tenant.
    completed.pop("tenant", None)
    if caller.tenant:
        completed["tenant"] = caller.tenant
    effective = merge_options(declared, options)
    if effective.get("on_full", "wait") == "wait":  # A request must not block on a full queue.
        completed["on_full"] = "reject"
    if effective.get("result_ttl") is None:
        completed["result_ttl"] = RESULT_TTL_S
    key = effective.get("unique")
    if key and isinstance(key, str):
        # NUL delimits the caller's name in the key prefix that is added below. A key that contains
        # NUL could forge another caller's prefix.
        if "\0" in key:
            raise permission_denied("A unique key cannot contain a NUL character.", option="unique")
        replaces = effective.get("on_duplicate") in _REPLACING
        if replaces and not caller.tenant and not declared.get("unique"):
            # Prefix the unique key with the caller's name, so that this task cannot replace another
            # caller's task. A caller with a tenant needs no prefix, because the tenant already
            # separates its keys.
            completed["unique"] = f"\0{caller.name}\0{key}"
    return completed
