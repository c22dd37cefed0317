"""Named limits on starts per time (rate), running tasks (concurrency) and spending (quota).

lua/limits/lib/limit_state.lua and lua/limits/lib/limit_admission.lua decide when a task may start.
A task counts against the limits that it names, such as `openai` or `openai:gpt-4`, and against
`queue:<queue>`, `task:<name>` and `tenant:<tenant>`. A limit that is set without a key applies to
each key separately. For example, `openai` applies to every `openai:<key>`, and `queue` to every
queue. A limit that is set for one key overrides it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Final
from urllib.parse import quote

from coordq.base.durations import DURATION_FORMS, as_seconds
from coordq.base.json_fields import JSONFields, read_json
from coordq.base.names import check_name
from coordq.base.number_validation import is_number, is_whole
from coordq.base.untrusted_data import check_shape, none_if_damaged
from coordq.base.wording import did_you_mean, format_decimal
from coordq.engine.codes import LIMIT_POLICY, LIMIT_WINDOW
from coordq.errors import InvalidInput

LIMITS_SHARD: Final = 0
"""The shard that keeps the state of limits."""
ON_CONFLICT: Final = {
    "queue": LIMIT_POLICY.QUEUE,
    "cancel-oldest": LIMIT_POLICY.CANCEL_OLDEST,
    "cancel-newest": LIMIT_POLICY.CANCEL_NEWEST,
    "skip": LIMIT_POLICY.SKIP,
}
WINDOWS: Final = {"bucket": LIMIT_WINDOW.BUCKET, "sliding": LIMIT_WINDOW.SLIDING}
IMPLICIT_LIMITS: Final = ("queue", "task", "tenant")
"""The limits that apply to tasks automatically, keyed by queue name, task name or tenant."""
UNIQUE_KEY_LIMIT: Final = "once"
"""The built-in limit that holds back tasks with on_duplicate="keep-last".

The limit is keyed by the task's unique key. See lua/tasks/lib/create_tasks.lua.
"""
SLIDING_MAX: Final = 10_000
"""The highest rate for a sliding window, which has to store the time of each start."""
CANCEL_CONCURRENCY_MAX: Final = 100
"""The highest `concurrency` allowed with `on_conflict="cancel-oldest"` or "cancel-newest".

It is low because these policies compare all competing tasks.
"""
AMOUNT_MAX: Final = 10**9
KEY_MAX: Final = 200
LIMITS_MAX: Final = 8
"""The maximum number of limits that one task may name."""
PERIOD_MIN_S: Final = 0.001
PERIOD_MAX_S: Final = 366 * 86_400.0
RESTRICTIONS: Final = ("rate", "concurrency", "quota", "ordered")
_STORED_QUOTA: Final = "budget"
"""The key under which a limit's stored JSON holds the quota."""

_UNITS: Final = {
    "ms": 0.001,
    "s": 1,
    "sec": 1,
    "second": 1,
    "m": 60,
    "min": 60,
    "minute": 60,
    "h": 3600,
    "hour": 3600,
    "d": 86_400,
    "day": 86_400,
    "week": 604_800,
}
_RATE: Final = re.compile(r"([^/]*)/\s*(\d*\.?\d*)\s*([A-Za-z]*)\s*")
_EXAMPLES: Final = 'such as "100/min", "5/s", "1000/hour" or "30/10s"'

Rate = tuple[float, float]
"""An amount and a period in seconds."""


def _check_period(field: str, value: object, shown_value: object) -> float:
    value = as_seconds(value)
    if not is_number(value):
        raise _invalid(field, f"{field}={shown_value!r}: the period must be {DURATION_FORMS}.")
    if not PERIOD_MIN_S <= value <= PERIOD_MAX_S:
        raise _invalid(
            field, f"{field}={shown_value!r}: the period must lie between a millisecond and a year."
        )
    return float(value)


def read_rate(field: str, value: object) -> Rate:
    """Parses a rate or quota: a string such as "100/min", or (amount, seconds).

    Raises InvalidInput (invalid-limit).
    """
    if isinstance(value, str):
        return _read_rate_text(field, value)
    if isinstance(value, tuple | list) and len(value) == 2:  # noqa: PLR2004 - amount and period
        amount, period = value
        return _check_amount(field, amount, value), _check_period(field, period, value)
    raise _invalid(field, f"{field}={value!r}: use a string {_EXAMPLES}, or (amount, seconds).")


def _read_rate_text(field: str, text: str) -> Rate:
    """Parses `<amount>/<count><unit>`, such as "30/10s". Count or unit may be left out."""
    match = _RATE.fullmatch(text.strip())
    amount_text, count_text, unit_text = match.groups() if match else ("", "", "")
    if not count_text and not unit_text:
        raise _invalid(field, f"{field}={text!r}: give an amount and a period, {_EXAMPLES}.")
    unit = unit_text.lower() or "s"
    unit_s = _UNITS.get(unit) or _UNITS.get(unit.removesuffix("s"))
    if not unit_s:
        units = ", ".join(word for word in _UNITS if len(word) > 1)
        raise _invalid(
            field, f"{field}={text!r}: {unit_text!r} is not a unit of time; use {units}."
        )
    try:
        amount = float(amount_text)
        count = float(count_text or 1)
    except ValueError as error:
        raise _invalid(
            field, f"{field}={text!r}: {amount_text.strip()!r} is not a number."
        ) from error
    return _check_amount(field, amount, text), _check_period(field, count * unit_s, text)


def _check_amount(field: str, value: object, shown_value: object) -> float:
    if not is_number(value):
        raise _invalid(field, f"{field}={shown_value!r}: {value!r} is not a number.")
    if not 0 < value <= AMOUNT_MAX:
        raise _invalid(
            field,
            f"{field}={shown_value!r}: the amount must be above 0 and at most {AMOUNT_MAX:,}.",
        )
    if field == "rate" and value != int(value):
        raise _invalid(
            field, f"{field}={shown_value!r}: use a whole number of tasks, such as 1/2s."
        )
    return float(value)


@dataclass(frozen=True, slots=True)
class Limit(JSONFields):
    """A limit. It has at least one of rate, concurrency, quota and ordered, or is unlimited."""

    name: str
    rate: Rate | None = None
    """How many tasks may start in how many seconds."""
    burst: int = 0
    """How many tasks may start at once after an idle period.

    Applies only to window="bucket". With 0, starts are spaced evenly, with a small tolerance so
    that a worker that claims late can catch up.
    """
    window: str = "bucket"
    """How the rate is enforced.

    "bucket" spreads starts evenly. "sliding" starts tasks as fast as possible, as long as no window
    of the rate's length exceeds the rate.
    """
    concurrency: int = 0
    """How many tasks may run at once. 0 means no limit."""
    on_conflict: str = "queue"
    """What happens when all permits are taken: queue, cancel-oldest, cancel-newest or skip."""
    quota: Rate | None = None
    """The number of units that may be spent, and the period in seconds.

    For periods under a day, the units refill evenly. Longer periods are fixed windows aligned to
    the Unix epoch (UTC).
    """
    ordered: bool = False
    """Whether the tasks of a key run one at a time, each after all earlier ones have ended."""
    unlimited: bool = False
    """Whether the limit restricts nothing. Its tasks would wait if it were not set at all."""

    def __post_init__(self) -> None:
        _check_limit(self)

    @property
    def refills(self) -> bool:
        """Whether the quota is a token bucket, rather than resetting each calendar period."""
        return self.quota is not None and self.quota[1] < _UNITS["day"]

    def non_default_settings(self) -> dict[str, Any]:
        """Returns the settings that differ from their defaults."""
        return {
            field.name: getattr(self, field.name)
            for field in fields(self)
            if field.name != "name" and getattr(self, field.name) != field.default
        }

    def to_redis(self, shards: int = 1) -> str:
        """Serializes the limit for the Redis hash `limits`, of which every shard has a copy.

        The value begins with eight space-separated fields, which the Lua scripts read. The settings
        follow as JSON, which `read_limit` reads. The window field is a single letter, in upper case
        if there are several shards.
        """
        rate, period_s = self.rate or (0, 0)
        quota, quota_s = self.quota or (0, 0)
        settings = self.non_default_settings()
        if self.quota:
            settings[_STORED_QUOTA] = settings.pop("quota")
        parts = (
            int(rate),
            round(period_s * 1e6),
            self.burst,
            WINDOWS[self.window].upper() if shards > 1 else WINDOWS[self.window],
            1 if self.ordered else self.concurrency,
            LIMIT_POLICY.ORDERED if self.ordered else ON_CONFLICT[self.on_conflict],
            format_decimal(quota),
            round(quota_s * 1000),
            json.dumps(settings, separators=(",", ":")),
        )
        return " ".join(map(str, parts))

    def describe(self) -> str:
        """Returns a description, such as `100 in 60 s; 4 at once`."""
        parts = []
        if self.rate:
            how = " in any" if self.window == "sliding" else " in"
            burst = f" (up to {self.burst} at once)" if self.burst > 1 else ""
            starts, period_s = self.rate
            parts.append(f"{starts:g}{how} {period_s:g} s{burst}")
        if self.ordered:
            parts.append("1 at once, in order")
        elif self.concurrency:
            policy = f", else {self.on_conflict}" if self.on_conflict != "queue" else ""
            parts.append(f"{self.concurrency} at once{policy}")
        if self.quota:
            units, period_s = self.quota
            parts.append(f"{format_decimal(units)} units in {period_s:g} s")
        return "; ".join(parts) or "anything"


def _check_whole(field: str, value: object, maximum: int) -> None:
    if not is_whole(value, 0, maximum):
        raise _invalid(
            field, f"{field}={value!r}: give a whole number up to {maximum:,}, 0 for none."
        )


def _check_choice(field: str, value: object, known: dict[str, str]) -> None:
    if value not in known:
        raise _invalid(field, f"{field}={value!r}: use one of {', '.join(known)}.")


def _check_order(limit: Limit) -> None:
    ordered: object = limit.ordered
    if not isinstance(ordered, bool):
        raise _invalid("ordered", f"ordered={ordered!r}: use True or False.")
    if not ordered:
        return
    if limit.concurrency > 1:
        raise _invalid(
            "concurrency",
            "An ordered limit runs one task at a time: leave out concurrency=, or pass "
            "ordered=False.",
        )
    if limit.on_conflict != "queue":
        raise _invalid(
            "on_conflict", "The tasks of an ordered limit always wait: leave out on_conflict=."
        )
    if limit.name.partition(":")[0] in IMPLICIT_LIMITS:
        raise _invalid(
            "ordered",
            f"Limit {limit.name!r} cannot be ordered, because tasks do not name it. Set a limit "
            'with a name of your own, and list it in limits=, such as limits=["account:17"].',
        )


def _check_limit(limit: Limit) -> None:
    _check_choice("window", limit.window, WINDOWS)
    _check_choice("on_conflict", limit.on_conflict, ON_CONFLICT)
    _check_whole("burst", limit.burst, AMOUNT_MAX)
    _check_whole("concurrency", limit.concurrency, AMOUNT_MAX)
    _check_order(limit)
    restricts = any(getattr(limit, setting) for setting in RESTRICTIONS)
    if not restricts and not limit.unlimited:
        raise _invalid(
            "rate",
            f"Limit {limit.name!r} limits nothing: give rate=, concurrency=, quota= or ordered=, "
            "or else unlimited=True.",
        )
    if limit.unlimited is not (not restricts):
        raise _invalid("unlimited", "Use unlimited=True, and no other setting with it.")
    sliding = limit.window == "sliding"
    if limit.burst and (sliding or not limit.rate):
        raise _invalid("burst", "burst= needs rate= and window='bucket'.")
    if sliding and not (limit.rate and limit.rate[0] <= SLIDING_MAX):
        raise _invalid(
            "window",
            f"window='sliding' needs a rate of at most {SLIDING_MAX:,}, because it remembers "
            "each start: use the bucket for more.",
        )
    cancels = limit.on_conflict.startswith("cancel")
    if limit.on_conflict != "queue" and not limit.concurrency:
        raise _invalid("on_conflict", "on_conflict= needs concurrency=.")
    if cancels and limit.concurrency > CANCEL_CONCURRENCY_MAX:
        raise _invalid(
            "concurrency",
            f"on_conflict={limit.on_conflict!r} needs a concurrency of at most "
            f"{CANCEL_CONCURRENCY_MAX}.",
        )


def merge_settings(old: Limit | None, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Applies `changes` to a limit's settings, dropping settings that no longer apply."""
    kept = old.non_default_settings() if old and not changes.get("unlimited") else {}
    removed = {name for name, value in changes.items() if not value}
    obsolete = ["unlimited"] if any(map(changes.get, RESTRICTIONS)) else []
    if "rate" in removed:
        obsolete += ["burst", "window"]
    if "concurrency" in removed or changes.get("ordered"):
        obsolete += ["concurrency", "on_conflict"]
    if changes.get("window") == "sliding":
        obsolete += ["burst"]
    return {name: value for name, value in kept.items() if name not in obsolete} | dict(changes)


def make_limit(name: object, **given: Any) -> Limit:
    """Builds a `Limit`. The rate and quota may be strings, and None values are ignored.

    Raises InvalidInput (invalid-limit, invalid-name).
    """
    known = [field.name for field in fields(Limit)][1:]
    for field in given:
        if field not in known:
            hint = did_you_mean(field, known) or f"; use one of {', '.join(known)}."
            if field == "budget":
                hint = ': use quota="2000/day" for a period. A budget is an option of one task.'
            raise _invalid(field, f"A limit has no setting {field!r}{hint}")
    settings = {field: value for field, value in given.items() if value is not None}
    for field in ("rate", "quota"):
        if field in settings:
            settings[field] = read_rate(field, settings[field])
    limiter = encode_limit_name(name)
    if limiter.partition(":")[0] == UNIQUE_KEY_LIMIT:
        raise _invalid(
            "name",
            f"The name {name!r} is reserved for a built-in limit: choose another name.",
        )
    return Limit(limiter, **settings)


def encode_limit_name(text: object) -> str:
    """Encodes `limit` or `limit:key` for Redis.

    Raises InvalidInput (invalid-limit, invalid-name).
    """
    if not isinstance(text, str):
        raise _invalid("name", f"{text!r} is not a limit name: use a string, `name` or `name:key`.")
    name, colon, key = text.partition(":")
    check_name("limit", name)
    if not colon:
        return name
    try:
        encoded = quote(key, safe=":.-_~@+=/")
    except UnicodeEncodeError as error:
        raise _invalid("name", f"The key of limit {name!r} is not Unicode: {key!r}.") from error
    if not 1 <= len(encoded) <= KEY_MAX:
        raise _invalid(
            "name",
            f"The key of limit {name!r} has {len(encoded)} characters when percent-encoded: "
            f"use 1 to {KEY_MAX}.",
        )
    return f"{name}:{encoded}"


def check_limits(limits: object) -> None:
    """Checks a task's option `limits`. Raises InvalidInput (invalid-limit, invalid-name)."""
    if not isinstance(limits, tuple | list):
        raise _invalid(
            "limits", f'limits={limits!r}: give a list of names, such as ("openai:gpt-4",).'
        )
    for limit in limits:
        name = encode_limit_name(limit).partition(":")[0]
        implicit = (*IMPLICIT_LIMITS, UNIQUE_KEY_LIMIT)
        if name in implicit:
            raise _invalid(
                "limits",
                f"limits={limit!r}: tasks count against {', '.join(implicit)} without naming them.",
            )
    if len(limits) > LIMITS_MAX or len(set(limits)) < len(limits):
        raise _invalid("limits", f"limits={limits!r}: name up to {LIMITS_MAX} limits, each once.")


def check_units(field: str, value: object) -> float:
    """Returns `value` as a number of units. Raises InvalidInput (invalid-limit)."""
    if not is_number(value, 0, AMOUNT_MAX):
        raise _invalid(field, f"{field}={value!r}: give an int or float, from 0 to {AMOUNT_MAX:,}.")
    return float(value)


@none_if_damaged
def read_limit(limiter: str, text: str) -> Limit:
    """Parses a value of the Redis hash `limits`. Returns None if it is missing or malformed."""
    # The JSON follows the eight fields that the scripts read, see `Limit.to_redis`.
    settings = read_json(text.split(" ", 8)[8])
    if _STORED_QUOTA in settings:
        settings["quota"] = settings.pop(_STORED_QUOTA)
    for field in ("rate", "quota"):
        if field in settings:
            settings[field] = tuple(check_shape(settings[field], [float]))
    return Limit(limiter, **settings)


def _invalid(field: str, message: str) -> InvalidInput:
    return InvalidInput(message, code="invalid-limit", field=field)
