"""Fetches web pages, with retries that depend on the response and respect rate limits.

    pip install 'coordq[http]'
    coordq worker coordq.workers.http
    coordq enqueue fetch url=https://example.org --wait

The effect of each status:

    2xx, 304         the task succeeds
    429, 503         retry at the time in Retry-After, or else by the task's backoff
    408, 425, 5xx    retry by the task's backoff, like lost connections and timeouts
    other 4xx        dead letter without a retry, because the response would be the same
    other 3xx        follow the redirect, at most five times

Rate limits are tracked by host in each child process of the worker. When a host responds with
Retry-After, or says that its rate limit is used up (`RateLimit-Remaining: 0` and `RateLimit-Reset`,
with or without `X-`), all its tasks are postponed until then, without using up an attempt. Each
child process sends at most COORDQ_HTTP_PER_HOST requests (default: 4) to one host at a time.

The worker connects only to public addresses: not to this machine, its network, or the metadata
service of a cloud. It resolves a name once, checks the addresses, and connects to those.
COORDQ_HTTP_PRIVATE lists exceptions, such as `10.1.0.0/16,wiki.internal`; `*` turns the check off.
Only then are HTTP_PROXY and HTTPS_PROXY used, because a proxy resolves names by itself.

To allow only some hosts, list them in COORDQ_HTTP_HOSTS, such as `example.org,.example.net`; a
leading dot includes subdomains. An IP address in this list may be private.

Redirects are checked in the same way. The headers of a task, and the cookies that it receives, are
dropped at the first redirect to another scheme, host or port. Tasks share no cookies.
"""

from __future__ import annotations

import asyncio
import codecs
import logging
import math
import os
import random
import re
import socket
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

from pydantic import Field

from coordq import Agent, Backoff, Depends, Reject, Retry, Snooze

if TYPE_CHECKING:
    import httpx

agent = Agent("http", role="fetcher", capabilities={"http"})

TEXT_MAX: Final = 100_000
"""The maximum length of the text in a result. `max_bytes` limits what is downloaded."""

WAIT_MAX_S: Final = 3600.0
"""The longest pause that a server can request, in seconds."""

REDIRECTS_MAX: Final = 5

HOSTS_MAX: Final = 1000
"""The number of hosts whose limits are cached. The least recently used host is evicted."""

KEPT_HEADERS: Final = (
    "content-type",
    "content-language",
    "last-modified",
    "etag",
    "cache-control",
    "location",
    "server",
)


class FetchFailed(Exception):
    """The server failed or did not respond; a retry may help."""


@dataclass(frozen=True, slots=True)
class FetchResult:
    """The response of the server."""

    url: str
    """The address after redirects."""
    status: int
    headers: dict[str, str]
    bytes: int
    """The size of the whole body."""
    text: str | None
    """At most 100,000 characters of the body; None if the body is not text."""
    truncated: bool
    """Whether `text` was truncated."""
    elapsed_ms: int


# -- Blocking private network addresses ------------------------------------------------------------

_IPV6_GLOBAL: Final = ip_network("2000::/3")
# IPv4-mapped and NAT64 addresses both embed an IPv4 address.
_IPV4_IN_IPV6: Final = (ip_network("::ffff:0:0/96"), ip_network("64:ff9b::/96"))
# Networks that are not public, although some Python versions report them as `is_global`.
_NOT_PUBLIC: Final = (
    ip_network("168.63.129.16/32"),  # the platform services of Azure
    ip_network("192.0.0.0/24"),  # This range is reserved for IETF protocol assignments.
    ip_network("224.0.0.0/4"),  # This range is reserved for multicast.
    ip_network("2002::/16"),  # This range is reserved for 6to4 tunnels.
)


def _destination(text: str) -> IPv4Address | IPv6Address:
    """Parses an IP address. For an IPv4 address embedded in IPv6, returns the IPv4 address."""
    address = ip_address(text)
    if any(address in network for network in _IPV4_IN_IPV6):
        return IPv4Address(address.packed[-4:])
    return address


def is_public(text: str) -> bool:
    """Returns whether an IP address belongs to the public internet."""
    address = _destination(text)
    if address.version == 6 and address not in _IPV6_GLOBAL:
        return False
    return address.is_global and not any(address in network for network in _NOT_PUBLIC)


def _in_network(entry: str, address: str) -> bool:
    try:
        return _destination(address) in ip_network(entry, strict=False)
    except ValueError:  # The entry is a hostname, not a network.
        return False


@dataclass(frozen=True, slots=True)
class _CheckedBackend:
    """A network backend for httpcore that rejects private IP addresses, unless they are allowed."""

    backend: Any
    private: tuple[str, ...]
    allowed: tuple[str, ...]

    async def connect_tcp(self, host: str, port: int, timeout: float, **options: Any) -> Any:
        """Connects to the host's first reachable address. Raises Reject if any is private."""
        from httpx import ConnectError

        loop = asyncio.get_running_loop()
        try:
            async with asyncio.timeout(timeout):
                resolved = await loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except OSError as error:
            raise ConnectError(f"{host} cannot be resolved: {error!r}") from error
        addresses = list(dict.fromkeys(str(socket_address[0]) for *_, socket_address in resolved))
        if not all(self._permits(host, address) for address in addresses):
            raise Reject(
                f"{host} has a private address: to allow it, add it to COORDQ_HTTP_PRIVATE"
            )
        *others, last = addresses
        for address in others:
            # On failure, try the next address. Only the last address's error is raised.
            with suppress(Exception):
                return await self.backend.connect_tcp(
                    address, port, timeout / len(addresses), **options
                )
        return await self.backend.connect_tcp(last, port, timeout, **options)

    def _permits(self, host: str, address: str) -> bool:
        return (
            is_public(address)
            or (host == address and host in self.allowed)
            or any(_matches(entry, host) or _in_network(entry, address) for entry in self.private)
        )


def _checked_transport(
    private: tuple[str, ...], allowed: tuple[str, ...]
) -> httpx.AsyncHTTPTransport:
    from httpx import AsyncHTTPTransport

    transport = AsyncHTTPTransport()
    # Set the backend through private attributes, because httpx has no argument for it. If a future
    # httpx removes them, these lines raise an error instead of silently skipping the address check.
    pool: Any = transport._pool  # noqa: SLF001 - see above
    pool._network_backend = _CheckedBackend(pool._network_backend, private, allowed)  # noqa: SLF001 - see above
    return transport


# -- Rate limits for each host ---------------------------------------------------------------------


@dataclass(slots=True)
class Host:
    """Limits concurrent requests to one host, and tracks any pause that the host has asked for."""

    permits: asyncio.Semaphore
    paused_until: float = 0.0

    def pause(self, seconds: float) -> None:
        """Pause requests to this host for `seconds`, but never shorten an existing pause."""
        self.paused_until = max(self.paused_until, time.monotonic() + min(seconds, WAIT_MAX_S))

    def wait_s(self) -> float:
        """Return the seconds until requests to this host may resume, or 0 if it is not paused."""
        return max(0.0, self.paused_until - time.monotonic())


@dataclass(slots=True)
class HTTPClient:
    """A child process's HTTP client, together with its per-host limits."""

    client: Any
    per_host: int = 4
    allowed: tuple[str, ...] = ()
    """The allowed hosts. An empty tuple allows all hosts."""
    hosts: OrderedDict[str, Host] = field(default_factory=OrderedDict)

    def host(self, name: str) -> Host:
        """Returns the limits of a host."""
        known = self.hosts.setdefault(name, Host(asyncio.Semaphore(self.per_host)))
        self.hosts.move_to_end(name)
        if len(self.hosts) > HOSTS_MAX:
            self.hosts.popitem(last=False)
        return known

    def check(self, url: httpx.URL) -> None:
        """Raise Reject for an address that is not HTTP, or whose host is not allowed."""
        if url.scheme not in {"http", "https"} or not url.host or not 0 <= (url.port or 0) < 65536:
            raise Reject(f"{_without_login(url)[:200]!r} is not an http:// or https:// address")
        if self.allowed and not any(_matches(entry, url.host) for entry in self.allowed):
            raise Reject(f"{url.host} is not in COORDQ_HTTP_HOSTS")


def _matches(entry: str, host: str) -> bool:
    return host == entry.lstrip(".") or (entry.startswith(".") and host.endswith(entry))


def _without_login(url: object) -> str:
    """Returns a URL with its credentials masked, for error messages.

    Everything up to the last "@" is masked, since the URL may be malformed.
    """
    return re.sub(r"(?s)\A(\w+://)?.*@", r"\1***@", str(url))


def requested_pause(status: int, headers: Mapping[str, str]) -> float | None:
    """Return how many seconds a response's headers ask the client to wait, or None.

    Retry-After is honored only with status 429 or 503, and may hold seconds or a date. Headers that
    report an exhausted rate limit are honored with any status.
    """
    if status in {429, 503} and (after := _seconds(headers.get("retry-after", ""))) is not None:
        return after
    for prefix in ("ratelimit-", "x-ratelimit-"):
        if headers.get(prefix + "remaining", "").strip() == "0":
            return _reset(headers.get(prefix + "reset", ""))
    return None


def _seconds(text: str) -> float | None:
    """Returns the value of Retry-After as seconds from now; None if it is missing or invalid."""
    try:
        return _bounded(float(text))
    except ValueError:
        pass
    try:
        retry_at = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    retry_at = retry_at if retry_at.tzinfo else retry_at.replace(tzinfo=UTC)
    return _bounded((retry_at - datetime.now(UTC)).total_seconds())


def _reset(text: str) -> float | None:
    """Returns the seconds until a rate limit resets, given a delay or a Unix timestamp."""
    try:
        value = float(text)
    except ValueError:
        return None
    return _bounded(value - time.time() if value > 1e9 else value)


def _bounded(seconds: float) -> float | None:
    return min(max(0.0, seconds), WAIT_MAX_S) if math.isfinite(seconds) else None


# -- The fetch task --------------------------------------------------------------------------------


async def open_client() -> AsyncIterator[HTTPClient | None]:
    """Open one HTTP client for each child process; None if httpx is not installed."""
    try:
        import httpx
    except ImportError:  # The other agents in this folder must load without httpx.
        yield None
        return
    allowed = _listed("COORDQ_HTTP_HOSTS")
    private = _listed("COORDQ_HTTP_PRIVATE")
    per_host = int(os.environ.get("COORDQ_HTTP_PER_HOST") or 4)
    headers = {"user-agent": "coordq-http/1", "accept-encoding": "gzip, deflate"}
    logging.getLogger("httpx").setLevel(logging.WARNING)  # httpx logs every request at INFO.
    transport = None if "*" in private else _checked_transport(private, allowed)
    async with httpx.AsyncClient(
        headers=headers, follow_redirects=False, transport=transport
    ) as client:
        yield HTTPClient(client, max(1, per_host), allowed)


def _listed(setting: str) -> tuple[str, ...]:
    return tuple(filter(None, os.environ.get(setting, "").replace(" ", "").lower().split(",")))


@agent.task(timeout=120, max_attempts=5, backoff=Backoff(base=2.0, max=300.0))
async def fetch(
    url: str,
    *,
    method: Literal["GET", "HEAD"] = "GET",
    headers: dict[str, str] | None = None,
    timeout_s: Annotated[float, Field(gt=0, le=300)] = 30.0,
    max_bytes: Annotated[int, Field(gt=0, le=64 * 1024 * 1024)] = 5 * 1024 * 1024,
    client: Annotated[HTTPClient | None, Depends(open_client, scope="worker")],
) -> FetchResult:
    """Fetch a page. The top of this file explains the effect of each status.

    `timeout_s` limits each wait for the server, and `max_bytes` the size of the body.
    """
    if client is None:
        raise Reject("this worker has no httpx: install it with pip install 'coordq[http]'")
    from httpx import HTTPError, InvalidURL, LocalProtocolError

    if client.allowed and "host" in map(str.lower, headers or ()):
        raise Reject("the header Host could name a host outside COORDQ_HTTP_HOSTS: leave it out")
    start = time.monotonic()
    try:
        request = _Request(method, headers or {}, timeout_s, max_bytes)
        response, body = await _follow(client, request, url)
    except (InvalidURL, UnicodeError) as error:
        # Omit the error text if the URL may contain a password, because the error could quote it.
        reason = "" if "@" in url else f": {error}"
        raise Reject(f"{_without_login(url)[:200]!r} is not an address{reason}") from None
    # Hide the original error, because it quotes the header, which may contain a secret.
    except LocalProtocolError:
        raise Reject("a header is not valid HTTP: look for line breaks and spaces") from None
    except HTTPError as error:
        raise FetchFailed(
            f"{_without_login(url)[:200]}: {type(error).__name__} {error}".strip()
        ) from error
    return _result(response, body, time.monotonic() - start)


@dataclass(frozen=True, slots=True)
class _Request:
    method: str
    headers: dict[str, str]
    timeout_s: float
    max_bytes: int


async def _follow(client: HTTPClient, request: _Request, url: str) -> tuple[httpx.Response, bytes]:
    """Fetch a page and follow redirects. Returns the last response and its body."""
    from httpx import URL, Cookies

    target = URL(url)
    cookies = Cookies()
    for _ in range(REDIRECTS_MAX + 1):
        client.check(target)
        response, body = await _send(client, request, target, cookies)
        if response.next_request is None:
            return response, body
        if _origin(response.next_request.url) == _origin(target):
            cookies.extract_cookies(response)
        else:  # Drop all headers and cookies, which may be secrets meant only for the first origin.
            request = replace(request, headers={})
            cookies = Cookies()
        target = response.next_request.url
    raise Reject(f"{_without_login(url)[:200]} redirects more than {REDIRECTS_MAX} times")


def _origin(url: httpx.URL) -> tuple[str, str, int | None]:
    return url.scheme, url.host, url.port


async def _send(
    client: HTTPClient, request: _Request, url: httpx.URL, cookies: httpx.Cookies
) -> tuple[httpx.Response, bytes]:
    """Send one request, respecting the host's concurrency limit.

    Raises Snooze, which postpones the task, while requests to the host are paused.
    """
    host = client.host(url.host)
    async with host.permits:
        if wait := host.wait_s():
            # Add jitter, so that the postponed tasks do not all start at the same time.
            raise Snooze(wait + random.uniform(0.0, 1.0))
        client.client.cookies.clear()  # httpx would otherwise share cookies between tasks.
        built = client.client.build_request(
            request.method, url, headers=request.headers, cookies=cookies, timeout=request.timeout_s
        )
        async with aclosing(await client.client.send(built, stream=True)) as response:
            _check_status(host, response)
            return response, await _read_body(response, request.max_bytes)


def _check_status(host: Host, response: httpx.Response) -> None:
    """Pause requests to the host if the response asks for a pause.

    Raises Retry, FetchFailed or Reject if the response has an error status.
    """
    status = response.status_code
    pause = requested_pause(status, response.headers)
    if pause is not None:
        host.pause(pause)
    message = f"{response.url.host} answered {status} {response.reason_phrase}".strip()
    if status in {429, 503}:
        raise Retry(after=pause, reason=message)
    if status in {408, 425} or status >= 500:
        raise FetchFailed(message)
    if status >= 400:
        raise Reject(message)


async def _read_body(response: httpx.Response, max_bytes: int) -> bytes:
    """Returns the whole body, decompressed.

    Raises Reject as soon as it is larger than `max_bytes`.
    """
    # Guard against decompression bombs. httpx decompresses a whole chunk before its size can be
    # checked. gzip expands by at most about 1,000 times, but Brotli, Zstandard and stacked
    # encodings can expand by millions.
    encoding = response.headers.get("content-encoding", "").strip().lower()
    if "," in encoding or encoding in {"br", "zstd"}:
        raise Reject(
            f"{response.url.host} sent the encoding {encoding[:50]!r}, not gzip or deflate"
        )
    parts = list[bytes]()
    size = 0
    async for part in response.aiter_bytes():
        size += len(part)
        if size > max_bytes:
            raise Reject(f"{response.url.host} sent more than the {max_bytes} bytes allowed")
        parts.append(part)
    return b"".join(parts)


def _result(response: httpx.Response, body: bytes, elapsed_s: float) -> FetchResult:
    text = _text(response, body)
    return FetchResult(
        url=str(response.url.copy_with(userinfo=b"")),
        status=response.status_code,
        headers={name: response.headers[name] for name in KEPT_HEADERS if name in response.headers},
        bytes=len(body),
        text=None if text is None else text[:TEXT_MAX],
        truncated=text is not None and len(text) > TEXT_MAX,
        elapsed_ms=round(elapsed_s * 1000),
    )


def _text(response: httpx.Response, body: bytes) -> str | None:
    """Returns the body as text; None if its content type is not text.

    Replaces invalid characters.
    """
    kind = response.headers.get("content-type", "").partition(";")[0].strip().lower()
    if not (kind.startswith("text/") or kind.endswith(_TEXTUAL)):
        return None
    with suppress(LookupError, ValueError):
        codec = codecs.lookup(response.charset_encoding or "utf-8").name
        if codec not in _UNSAFE_CODECS:
            return body.decode(codec, errors="replace")
    return body.decode(errors="replace")


_UNSAFE_CODECS: Final = ("punycode", "idna", "unicode-escape", "raw-unicode-escape", "utf-7")
"""Response charsets to avoid. They decode in quadratic time, or yield unstorable strings."""
_TEXTUAL: Final = ("json", "xml", "javascript", "yaml", "x-www-form-urlencoded")
