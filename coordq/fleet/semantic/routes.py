"""Routes, and the validation of routes and texts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from coordq.errors import InvalidArguments, InvalidInput, PayloadTooLarge, is_error
from coordq.names import check_name
from coordq.number_validation import is_number

ROUTES_MAX: Final = 10_000
PHRASES_MAX: Final = 200
"""Phrases of one route."""
PHRASE_MAX: Final = 1_000
"""Characters of one phrase."""
TEXT_MAX: Final = 16_384
"""Characters of a text that is routed."""
_KEYS: Final = ("texts", "threshold")


@dataclass(frozen=True, slots=True)
class Route:
    """A target of texts: an agent, a topic or a task."""

    name: str
    texts: tuple[str, ...]
    """Phrases that describe it; phrases like real requests work best."""
    threshold: float | None = None
    """The similarity that a text needs, -1 to 1; None: as the router says."""


Routes: TypeAlias = Mapping[str, "Route | Iterable[str] | Mapping[str, Any]"]
"""Routes as callers give them: phrases by name, or `{"texts": [...], "threshold": 0.4}`, or a
`Route`."""


def checked(routes: Routes) -> dict[str, Route]:
    """Validate routes; returns them by name, sorted. Raises InvalidInput (invalid-routes)."""
    if not isinstance(routes, Mapping):
        raise _invalid("", f"write texts by name, not {type(routes).__name__}")
    if len(routes) > ROUTES_MAX:
        raise _invalid("", f"{len(routes):,} routes are too many: write at most {ROUTES_MAX:,}")
    made = [checked_route(name, given) for name, given in routes.items()]
    return {route.name: route for route in sorted(made, key=lambda route: route.name)}


def checked_route(name: Any, given: Any) -> Route:
    """Validate one route. Raises InvalidInput (invalid-routes)."""
    try:
        check_name("route", name)
    except InvalidInput as error:
        if not is_error(error, "invalid-name"):
            raise
        raise InvalidInput(str(error), code="invalid-routes", route=name) from error
    if isinstance(given, Route):
        given = {"texts": given.texts, "threshold": given.threshold}
    elif not isinstance(given, Mapping):
        given = {"texts": given}
    for key in given:
        if key not in _KEYS:
            raise _invalid(name, f"{key!r} is not known; known here: {', '.join(_KEYS)}")
    return Route(name, _texts(name, given.get("texts")), _threshold(name, given.get("threshold")))


def check_threshold(value: Any) -> float:
    """`value` itself when it is a valid threshold. Raises InvalidInput (invalid-routes)."""
    return _checked_threshold("", value)


def check_text(text: Any) -> str:
    """`text` itself when it can be routed. Raises InvalidArguments, PayloadTooLarge."""
    if not isinstance(text, str):
        raise InvalidArguments(
            f"A text to route must be str, not {type(text).__name__}. Pass the readable text of "
            "the message.",
            kind=type(text).__name__,
        )
    if not text.strip():
        raise InvalidArguments("The text to be routed is empty.", kind="str")
    if len(text) > TEXT_MAX:
        raise PayloadTooLarge(
            f"A text of {len(text):,} characters is too long to be routed: at most {TEXT_MAX:,}. "
            "Pass its beginning, or a summary.",
            size=len(text),
            limit=TEXT_MAX,
        )
    return text


def _texts(name: str, given: Any) -> tuple[str, ...]:
    if isinstance(given, str) or not isinstance(given, Iterable) or isinstance(given, Mapping):
        raise _invalid(name, f'write a list of texts, ["..."], not {_excerpt(given)}')
    texts = tuple(given)
    if not texts:
        raise _invalid(name, "write at least one text that describes it")
    if len(texts) > PHRASES_MAX:
        raise _invalid(name, f"{len(texts)} texts are too many: write at most {PHRASES_MAX}")
    for text in texts:
        if not isinstance(text, str) or not text.strip():
            raise _invalid(name, f"{_excerpt(text)} is not text: write words that describe it")
        if len(text) > PHRASE_MAX:
            raise _invalid(
                name, f"a text of {len(text):,} characters is too long: at most {PHRASE_MAX:,}"
            )
    return tuple(dict.fromkeys(texts))


def _threshold(name: str, value: Any) -> float | None:
    return None if value is None else _checked_threshold(name, value)


def _checked_threshold(name: str, value: Any) -> float:
    if not is_number(value, -1, 1):
        raise _invalid(name, f"threshold = {_excerpt(value)}: write a number from -1 to 1")
    return float(value)


def _excerpt(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."  # noqa: PLR2004 - a line's worth


def _invalid(name: str, what: str) -> InvalidInput:
    place = f"route {name}: " if name else "routes: "
    return InvalidInput(f"{place}{what}.", code="invalid-routes", route=name)
