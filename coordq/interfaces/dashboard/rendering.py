"""The templates, and the filters that format values in them.

Names, errors and logs are untrusted. So every string that a template prints is escaped, has
its control characters spelled out, and is shortened if it is long.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from typing import Any, Final

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from coordq.base.clock import redis_now_ms
from coordq.base.durations import format_duration
from coordq.base.masking import mask_fields
from coordq.base.terminal import printable
from coordq.base.untrusted_data import TIME_MAX_MS
from coordq.base.wording import format_decimal, join_names, pluralize
from coordq.errors import CoordqError
from coordq.fleet.bus.calls.queries import describe_lags
from coordq.interfaces.dashboard.fields import FIELD_PREFIX, ZONE_SUFFIX
from coordq.interfaces.dashboard.page import PAGE_SIZE
from coordq.interfaces.text_format import format_size, format_whole_seconds, json_text, value_text
from coordq.work.tasks.catalog.model import describe_options
from coordq.work.tasks.model import format_attempt, format_failed_step, format_state

TEXT_MAX: Final = 400
BLOCK_MAX: Final = 20_000


def shorten(text: str, limit: int = TEXT_MAX) -> Markup:
    """Returns text as HTML. If it is clearly longer than `limit`, its middle is left out."""
    if len(text) > limit + len(" … 100 more characters … "):
        head = text[: limit * 3 // 4]
        tail = text[-(limit // 4) :]
        text = f"{head} … {len(text) - len(head) - len(tail):,} more characters … {tail}"
    return escape(printable(text, keep="\n\t"))


def _finalize(value: object) -> Markup:
    if isinstance(value, Markup):
        return value
    return shorten("" if value is None else str(value))


def _block(value: Any, limit: int = BLOCK_MAX) -> Markup:
    """Renders a string as it is, and any other value as indented JSON, shortened to `limit`."""
    return shorten(value if isinstance(value, str) else value_text(value), limit)


def _moment(ms: int) -> str:
    if not 0 <= ms <= TIME_MAX_MS:  # A corrupt timestamp must not break the whole page.
        return "no valid time"
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def _ago(ms: int | None) -> Markup:
    """Returns a moment as "5m12s ago" or "in 3s", with the date as its tooltip."""
    if not ms:
        return Markup("&ndash;")
    past_ms = redis_now_ms() - ms
    length = format_whole_seconds(abs(past_ms))
    text = f"in {length}" if past_ms < -1000 else f"{length} ago"  # noqa: PLR2004 - a second
    return Markup('<span class="time" title="{}">{}</span>').format(_moment(ms), text)


def _number(amount: float) -> str:
    whole, dot, decimals = format_decimal(amount).partition(".")
    return f"{float(whole):,.0f}{dot}{decimals}"


def digest(value: object) -> str:
    """Returns a short hash of any value, usable as an HTML `id`."""
    return "x" + hashlib.sha256(ascii(value).encode()).hexdigest()[:16]


TEMPLATES: Final = Environment(
    loader=PackageLoader("coordq.interfaces.dashboard"),
    autoescape=True,
    undefined=StrictUndefined,
    finalize=_finalize,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
)
TEMPLATES.globals.update(
    BLOCK_MAX=BLOCK_MAX,
    FIELD_PREFIX=FIELD_PREFIX,
    PAGE_SIZE=PAGE_SIZE,
    ZONE_SUFFIX=ZONE_SUFFIX,
    format_attempt=format_attempt,
    format_failed_step=format_failed_step,
    format_state=format_state,
    describe_options=describe_options,
)
TEMPLATES.tests["error"] = lambda value: isinstance(value, CoordqError)
TEMPLATES.filters |= {
    "ago": _ago,
    "block": _block,
    "digest": digest,
    "duration": format_duration,
    "from_now": lambda ms: _ago(redis_now_ms() + ms),
    "json": json_text,
    "lags": describe_lags,
    "masked": mask_fields,
    "moment": _moment,
    "names": join_names,
    "number": _number,
    "plural": pluralize,
    "shorten": shorten,
    "size": format_size,
}
