"""What a page and an action are, and what they know about a request."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, TypeVar
from urllib.parse import quote, urlencode

from markupsafe import Markup, escape

from coordq.base.names import check_choice
from coordq.errors import CoordqError, InvalidInput, RedisUnreachable

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.interfaces.dashboard.cache import ReadCache

KEEP_S: Final = 1.5
"""For how long tabs share a read. Each tab asks again two seconds after its last answer."""
PAGE_SIZE: Final = 50

P = ParamSpec("P")
T = TypeVar("T")
Context = dict[str, Any]
"""The variables of a template."""


class Params(dict[str, str]):
    """The parameters of a request, from its query or form. A missing one is ""."""

    def __missing__(self, name: str) -> str:
        return ""


@dataclass(frozen=True, slots=True)
class Slice(Generic[T]):
    """The rows of one page of a long list; the macro `pager` links to the others."""

    rows: Sequence[T]
    start: int
    total: int
    parameter: str
    has_more: bool = False
    """Whether there are rows that were not counted."""


@dataclass(frozen=True, slots=True)
class Visit:
    """One request for a page or an action. Templates have it as `visit`."""

    client: Client
    cache: ReadCache
    prefix: str
    """The path under which the dashboard is mounted; "" at the root."""
    path: str
    params: Params
    can_write: bool
    user: str = ""
    """Who acts. Pages do not know it, because users share them."""
    can_approve: bool = False

    def url(self, path: str | None = None, /, **query: object) -> Markup:
        """Returns a link to a path; without one, to this page with some parameters changed."""
        params = query if path else {**self.params, **query}
        text = urlencode({name: value for name, value in params.items() if value}, errors="replace")
        return escape(quote(self.prefix + (path or self.path)) + (f"?{text}" if text else ""))

    def matches(self, *texts: object) -> bool:
        """Returns whether the texts contain the search parameter `q`, ignoring case."""
        return self.params["q"].strip().casefold() in " ".join(map(str, texts)).casefold()

    def shared(self, read: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> T:
        """Calls a method of the client, unless any page has just made the same call."""
        key = (read, args, *options.items())
        return self.cache.get(key, partial(read, *args, **options), KEEP_S).result()

    def attempt(
        self, read: Callable[P, T], /, *args: P.args, **options: P.kwargs
    ) -> T | CoordqError:
        """Returns the result of a call, or its error, so that the rest of the page is shown."""
        try:
            return read(*args, **options)
        except RedisUnreachable:
            raise
        except CoordqError as error:
            return error

    def view(self, views: Mapping[str, Callable[[Visit], Context]]) -> Context:
        """Reads the tab that the parameter `view` names, by default the first."""
        name = check_choice("view", self.params["view"] or next(iter(views)), views)
        return {"view": name, "found": self.attempt(views[name], self)}

    def slice(self, rows: Sequence[T], parameter: str = "start") -> Slice[T]:
        """Returns the rows from the position that a parameter gives."""
        last_page_start = max(0, len(rows) - 1) // PAGE_SIZE * PAGE_SIZE
        start = min(self._start(parameter), last_page_start)
        return Slice(rows[start : start + PAGE_SIZE], start, len(rows), parameter)

    def slice_of(self, read: Callable[..., Sequence[T]], /, **options: Any) -> Slice[T]:
        """Like `slice`, for a method with a `limit`: it reads no further than the page."""
        limit = self._start("start") + PAGE_SIZE + 1
        rows = self.shared(read, limit=limit, **options)
        return replace(self.slice(rows), has_more=len(rows) == limit)

    def _start(self, parameter: str) -> int:
        text = self.params[parameter] or "0"
        if not (text.isascii() and text.isdecimal() and len(text) < 10):  # noqa: PLR2004
            raise InvalidInput(f"{parameter}={text!r} is not the number of a row.")
        return int(text)


@dataclass(frozen=True, slots=True)
class Page:
    """An address that shows something."""

    path: str
    """Names and ids may contain anything, so they are parameters: `/tasks/show?id=...`."""
    title: str
    template: str | None
    """None: the context is sent as JSON."""
    load: Callable[[Visit], Context]
    """Reads what the page shows. It runs in a thread."""
    keep_s: float = KEEP_S


@dataclass(frozen=True, slots=True)
class Question:
    """What the user is asked before an action."""

    title: str
    text: str
    button: str
    params: Mapping[str, str] | None = None
    """Parameters to change when the user confirms, so that only what was counted is affected."""
    is_destructive: bool = True


@dataclass(frozen=True, slots=True)
class Action:
    """Something that a user can change."""

    run: Callable[[Visit], str]
    """Returns a sentence that says what was done."""
    ask: Callable[[Visit], Question] | None = None
    is_approval: bool = False
    """Whether it needs the scope `approve`, in place of `write`."""
