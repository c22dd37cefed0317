"""The types that dashboard pages are built from: `Page`, `Action`, and the request's `Visit`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, urlencode

from markupsafe import Markup, escape

from coordq.base.names import check_choice
from coordq.errors import CoordqError, InvalidInput, RedisUnreachable

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.interfaces.dashboard.cache import ReadCache
    from coordq.interfaces.dashboard.fields import Field

KEEP_S: Final = 1.5
"""How long a Redis read is cached.

This is less than a browser tab's polling interval of two seconds, so each poll gets new data.
"""
PAGE_SIZE: Final = 50
UNKNOWN_OUTCOME: Final = "The outcome is unknown: this action may have been done, or still be done."

Context = dict[str, Any]
"""The variables of a template."""


class Params(dict[str, str]):
    """A request's query or form parameters. Missing parameters read as empty strings."""

    def __missing__(self, name: str) -> str:
        return ""


@dataclass(frozen=True, slots=True)
class Slice[T]:
    """One page of rows from a long list. The template macro `pager` links to the other pages."""

    rows: Sequence[T]
    start: int
    total: int
    parameter: str
    size: int = PAGE_SIZE
    has_more: bool = False
    """Whether reading stopped at a limit, so that the list may have more than `total` rows."""


@dataclass(frozen=True, slots=True)
class Visit:
    """The context of one request for a page or an action, available in templates as `visit`."""

    client: Client
    cache: ReadCache
    prefix: str
    """The path under which the dashboard is mounted; "" at the root."""
    path: str
    params: Params
    can_write: bool
    user: str = ""
    """The user's name.

    It is empty while page content is built, because that content is cached for all users.
    """
    can_approve: bool = False
    listed_tasks: Collection[str] = ()
    """The `tasks` of the user's token. Like `user`, it is empty while page content is built."""

    def url(self, path: str | None = None, /, **query: object) -> Markup:
        """Returns the URL of `path`, or by default the current URL with `query` merged in."""
        params = query if path else {**self.params, **query}
        text = urlencode({name: value for name, value in params.items() if value}, errors="replace")
        return escape(quote(self.prefix + (path or self.path)) + (f"?{text}" if text else ""))

    def matches(self, *texts: object) -> bool:
        """Returns whether any of the values contains the search parameter `q`, ignoring case."""
        return self.params["q"].strip().casefold() in " ".join(map(str, texts)).casefold()

    def shared[**P, T](self, read: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> T:
        """Calls a client method through the cache that all pages share."""
        key = (read, args, *options.items())
        return self.cache.get(key, partial(read, *args, **options), KEEP_S).result()

    def attempt[**P, T](
        self, read: Callable[P, T], /, *args: P.args, **options: P.kwargs
    ) -> T | CoordqError:
        """Calls `read`, and returns any CoordqError instead of raising it.

        This lets the rest of the page render. RedisUnreachable is still raised.
        """
        try:
            return read(*args, **options)
        except RedisUnreachable:
            raise
        except CoordqError as error:
            return error

    def view(self, views: Mapping[str, Callable[[Visit], Context]]) -> Context:
        """Loads the tab selected by the `view` parameter, or the first tab by default."""
        name = check_choice("view", self.params["view"] or next(iter(views)), views)
        return {"view": name, "found": self.attempt(views[name], self)}

    def slice[T](
        self, rows: Sequence[T], parameter: str = "start", size: int = PAGE_SIZE
    ) -> Slice[T]:
        """Returns one page of `rows`, starting at the offset in the given query parameter."""
        last_page_start = max(0, len(rows) - 1) // size * size
        start = min(self._start(parameter), last_page_start)
        return Slice(rows[start : start + size], start, len(rows), parameter, size)

    def slice_of[T](self, read: Callable[..., Sequence[T]], /, **options: Any) -> Slice[T]:
        """Returns the current page of the rows that the client method `read` lists.

        `read` must accept a `limit`, which is used to avoid loading later pages.
        """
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
    """A dashboard page: its URL, its template, and the function that loads its data."""

    path: str
    """The page's URL path, which has no variable parts.

    Names and IDs go in the query string instead, because they may contain any character.
    """
    title: str
    template: str | None
    """The template's file name, or None to send the context as JSON."""
    load: Callable[[Visit], Context]
    """Returns the template context. This function runs in a thread."""
    keep_s: float = KEEP_S


@dataclass(frozen=True, slots=True)
class Question:
    """A confirmation dialog that is shown before an action runs."""

    title: str
    text: str
    button: str
    params: Mapping[str, str] | None = None
    """Extra parameters sent on confirmation, which restrict the action to what the user saw."""
    is_destructive: bool = True
    fields: Sequence[Field] | None = None
    """The inputs of the dialog, if it is the form that starts a task."""
    problem: str = ""
    """Why the form was rejected, if it is being shown again."""


@dataclass(frozen=True, slots=True)
class Action:
    """An operation behind a dashboard button. `ask` builds its optional confirmation dialog."""

    run: Callable[[Visit], str | Question]
    """Performs the action. Returns a success message, or its form again if that has errors."""
    ask: Callable[[Visit], Question | None] | None = None
    """Builds the dialog, or returns None if the action needs no confirmation this time."""
    is_approval: bool = False
    """Whether the action requires the `approve` scope instead of `write`."""
