"""Tests of workers/http.py with a web server on this machine."""

import asyncio
import gzip
import os
import socket
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from coordq import Reject, Retry, Snooze
from tests.workers.conftest import worker_module

http = worker_module("http")

Answer = tuple[int, dict[str, str], bytes]


class Site(ThreadingHTTPServer):
    """A web server. A test sets its pages: `site.pages["/a"] = (status, headers, body)`."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Page)
        self.pages: dict[str, Answer] = {}
        self.asked: list[tuple[str, str]] = []
        self.headers: list[dict[str, str]] = []
        self.under_way = 0
        self.most_under_way = 0
        self.gate = threading.Event()
        self.gate.set()
        self.lock = threading.Lock()

    def url(self, path: str) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}{path}"


class Page(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Site

    def do_GET(self) -> None:
        site = self.server
        with site.lock:
            site.asked.append((self.command, self.path))
            site.headers.append({name.lower(): text for name, text in self.headers.items()})
            site.under_way += 1
            site.most_under_way = max(site.most_under_way, site.under_way)
        site.gate.wait(60)
        with site.lock:
            site.under_way -= 1
        status, headers, body = site.pages.get(self.path, (404, {}, b"nothing here"))
        if status == 0:
            self.close_connection = True
            return
        self.send_response(status)
        for name, text in {"content-length": str(len(body)), **headers}.items():
            self.send_header(name, text)
        self.end_headers()
        if self.command != "HEAD":
            with suppress(ConnectionError):  # a client refuses a page that is too large
                self.wfile.write(body)

    do_HEAD = do_GET  # noqa: N815 - as it is called there

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - as it is called there
        """Log nothing."""


@pytest.fixture(autouse=True)
def _no_certificates(monkeypatch: pytest.MonkeyPatch) -> None:
    """No site here has TLS, and loading the usual authorities takes longer than a test."""
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    monkeypatch.setenv("SSL_CERT_DIR", os.devnull)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """A web server without pages, which the worker may reach."""
    monkeypatch.setenv("COORDQ_HTTP_PRIVATE", "127.0.0.1")
    yield from serve()


@pytest.fixture
def other_site() -> Iterator[Site]:
    """A web server on another port."""
    yield from serve()


def serve() -> Iterator[Site]:
    pytest.importorskip("httpx", reason="needs coordq[http]")
    with Site() as site:
        thread = threading.Thread(target=site.serve_forever, args=(0.01,))
        thread.start()
        yield site
        site.gate.set()
        site.shutdown()
        thread.join()


async def fetch_all(*urls: str, **options: Any) -> list[Any]:
    """Fetch all urls at once with one client. Errors are returned, not raised."""
    opened = http.open_client()
    client = await anext(opened)
    try:
        fetches = (http.fetch(url, client=client, **options) for url in urls)
        return await asyncio.gather(*fetches, return_exceptions=True)
    finally:
        await opened.aclose()


def fetch(url: str, **options: Any) -> Any:
    """Fetch one page with a new client."""
    (outcome,) = asyncio.run(fetch_all(url, **options))
    if isinstance(outcome, BaseException):
        raise outcome
    return outcome


def test_fetch(site: Site) -> None:
    """The result has the text, selected headers, the size and the address."""
    site.pages["/"] = (
        200,
        {"content-type": "text/html; charset=latin-1", "set-cookie": "secret=1"},
        "caf\u00e9".encode("latin-1"),
    )

    page = fetch(site.url("/"))

    assert (page.status, page.text, page.bytes, page.truncated) == (200, "caf\u00e9", 4, False)
    assert page.url == site.url("/")
    assert page.headers["content-type"] == "text/html; charset=latin-1"
    assert "set-cookie" not in page.headers
    assert page.elapsed_ms >= 0


def test_binary_body(site: Site) -> None:
    """The result has only its size."""
    site.pages["/i"] = (200, {"content-type": "image/png"}, b"\x89PNG")

    page = fetch(site.url("/i"))

    assert (page.text, page.bytes) == (None, 4)


def test_long_text(site: Site) -> None:
    """The result has the first part."""
    site.pages["/long"] = (200, {"content-type": "text/plain"}, b"x" * (http.TEXT_MAX + 1))

    page = fetch(site.url("/long"))

    assert (len(page.text), page.truncated, page.bytes) == (http.TEXT_MAX, True, http.TEXT_MAX + 1)


def test_body_over_the_limit(site: Site) -> None:
    """It is rejected, because a retry would not help."""
    site.pages["/big"] = (200, {}, b"x" * 100_000)

    with pytest.raises(Reject, match="more than the 1000 bytes"):
        fetch(site.url("/big"), max_bytes=1000)


def test_head_request(site: Site) -> None:
    """The result has no text."""
    site.pages["/"] = (200, {"etag": '"1"', "content-type": "text/plain"}, b"body")

    page = fetch(site.url("/"), method="HEAD")

    assert (page.bytes, page.headers["etag"]) == (0, '"1"')
    assert site.asked == [("HEAD", "/")]


@pytest.mark.parametrize("status", [500, 502, 504, 408, 425])
def test_server_errors_are_retried(site: Site, status: int) -> None:
    """By the backoff of the task."""
    site.pages["/"] = (status, {}, b"")

    with pytest.raises(http.FetchFailed, match=str(status)):
        fetch(site.url("/"))


@pytest.mark.parametrize("status", [400, 401, 403, 404, 410, 451])
def test_client_errors_are_rejected(site: Site, status: int) -> None:
    """The response to a retry would be the same."""
    site.pages["/"] = (status, {}, b"")

    with pytest.raises(Reject, match=str(status)):
        fetch(site.url("/"))


@pytest.mark.parametrize("status", [429, 503])
def test_retry_after(site: Site, status: int) -> None:
    """The server decides on the time of the retry."""
    site.pages["/"] = (status, {"retry-after": "17"}, b"")

    with pytest.raises(Retry) as caught:
        fetch(site.url("/"))

    assert caught.value.after == 17


@pytest.mark.parametrize("said", [{}, {"retry-after": "soon"}, {"retry-after": "nan"}])
def test_missing_or_invalid_retry_after(site: Site, said: dict[str, str]) -> None:
    """The backoff of the task decides."""
    site.pages["/"] = (503, said, b"")

    with pytest.raises(Retry) as caught:
        fetch(site.url("/"))

    assert caught.value.after is None


def test_pause_of_a_host(site: Site) -> None:
    """Other tasks for this host are postponed without a request."""
    site.pages["/busy"] = (429, {"retry-after": "300"}, b"")
    site.pages["/other"] = (200, {}, b"")

    async def scenario() -> list[Any]:
        opened = http.open_client()
        client = await anext(opened)
        first = await asyncio.gather(
            http.fetch(site.url("/busy"), client=client), return_exceptions=True
        )
        second = await asyncio.gather(
            http.fetch(site.url("/other"), client=client), return_exceptions=True
        )
        await opened.aclose()
        return [*first, *second]

    busy, other = asyncio.run(scenario())

    assert isinstance(busy, Retry)
    assert isinstance(other, Snooze)
    assert 200 < other.seconds <= 301
    assert site.asked == [("GET", "/busy")]


def test_used_up_rate_limit(site: Site) -> None:
    """The request succeeds, and the next one is postponed."""
    site.pages["/"] = (200, {"ratelimit-remaining": "0", "ratelimit-reset": "300"}, b"")

    async def scenario() -> list[Any]:
        opened = http.open_client()
        client = await anext(opened)
        outcomes = [
            (
                await asyncio.gather(
                    http.fetch(site.url("/"), client=client), return_exceptions=True
                )
            )[0]
            for _ in range(2)
        ]
        await opened.aclose()
        return outcomes

    first, second = asyncio.run(scenario())

    assert first.status == 200
    assert isinstance(second, Snooze)


def test_concurrent_requests_are_limited(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """For each host."""
    monkeypatch.setenv("COORDQ_HTTP_PER_HOST", "2")
    urls = [site.url(f"/{number}") for number in range(8)]
    site.pages = {f"/{number}": (200, {}, b"") for number in range(8)}

    outcomes = asyncio.run(fetch_all(*urls))

    assert [one.status for one in outcomes] == [200] * 8
    assert site.most_under_way <= 2


def test_redirects_are_followed(site: Site) -> None:
    """The result has the last address."""
    site.pages["/old"] = (301, {"location": "/new"}, b"")
    site.pages["/new"] = (200, {"content-type": "text/plain"}, b"here")

    page = fetch(site.url("/old"))

    assert (page.text, page.url) == ("here", site.url("/new"))


def test_endless_redirects_are_rejected(site: Site) -> None:
    """After five redirects."""
    site.pages["/a"] = (302, {"location": "/b"}, b"")
    site.pages["/b"] = (302, {"location": "/a"}, b"")

    with pytest.raises(Reject, match="redirects more than 5 times"):
        fetch(site.url("/a"))


def test_redirects_to_other_hosts_are_rejected(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The allow-list applies to all addresses."""
    monkeypatch.setenv("COORDQ_HTTP_HOSTS", "127.0.0.1")
    site.pages["/"] = (302, {"location": site.url("/").replace("127.0.0.1", "localhost")}, b"")

    with pytest.raises(Reject, match="localhost is not in COORDQ_HTTP_HOSTS"):
        fetch(site.url("/"))


@pytest.mark.parametrize(
    ("entry", "host", "covered"),
    [
        ("example.org", "example.org", True),
        ("example.org", "www.example.org", False),
        (".example.org", "www.example.org", True),
        (".example.org", "example.org", True),
        (".example.org", "badexample.org", False),
    ],
)
def test_allowed_hosts(entry: str, host: str, *, covered: bool) -> None:
    """A leading dot includes subdomains."""
    assert http._matches(entry, host) is covered


@pytest.mark.parametrize(
    "url", ["", "not a url", "ftp://127.0.0.1/x", "file:///etc/passwd", "http://", "http://[::1"]
)
def test_invalid_addresses_are_rejected(url: str) -> None:
    """A retry would not help."""
    pytest.importorskip("httpx", reason="needs coordq[http]")
    with pytest.raises(Reject):
        fetch(url)


def test_lost_connections_are_retried(site: Site) -> None:
    """The server closes the connection without a response."""
    site.pages["/"] = (0, {}, b"")

    with pytest.raises(http.FetchFailed):
        fetch(site.url("/"))


def test_timeouts_are_retried(site: Site) -> None:
    """The error names the timeout."""
    site.gate.clear()

    with pytest.raises(http.FetchFailed, match="Timeout"):
        fetch(site.url("/"), timeout_s=0.2)


def test_missing_httpx(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error says what to install."""
    monkeypatch.setitem(sys.modules, "httpx", None)

    with pytest.raises(Reject, match=r"pip install 'coordq\[http\]'"):
        fetch("http://127.0.0.1/")


@pytest.mark.parametrize(
    ("status", "headers", "seconds"),
    [
        (429, {"retry-after": "5"}, 5),
        (429, {"retry-after": "-5"}, 0),
        (429, {"retry-after": "1e9"}, 3600),
        (429, {"retry-after": "inf"}, None),
        (200, {"retry-after": "5"}, None),
        (200, {"x-ratelimit-remaining": "0", "x-ratelimit-reset": "9"}, 9),
        (200, {"x-ratelimit-remaining": "3", "x-ratelimit-reset": "9"}, None),
        (200, {"ratelimit-remaining": "0"}, None),
        (429, {"retry-after": "", "ratelimit-remaining": "0", "ratelimit-reset": "4"}, 4),
        (200, {}, None),
    ],
)
def test_requested_pause(status: int, headers: dict[str, str], seconds: float | None) -> None:
    """It is one hour at most."""
    assert http.requested_pause(status, headers) == seconds


def test_requested_pause_as_a_date() -> None:
    """Or as seconds since 1970."""
    moment = datetime.now(UTC) + timedelta(seconds=1000)

    by_date = http.requested_pause(503, {"retry-after": format_datetime(moment, usegmt=True)})
    by_epoch = http.requested_pause(
        200, {"ratelimit-remaining": "0", "ratelimit-reset": str(moment.timestamp())}
    )

    assert 900 < by_date <= 1000
    assert 900 < by_epoch <= 1000


def test_number_of_remembered_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The least recently used one is dropped."""
    monkeypatch.setattr(http, "HOSTS_MAX", 2)
    client = http.HTTPClient(client=None)

    for name in ("a", "b", "a", "c"):
        client.host(name)

    assert list(client.hosts) == ["a", "c"]


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "localhost", "2130706433", "0x7f.1", "0.0.0.0", "[::ffff:127.0.0.1]"]
)
def test_private_addresses_are_rejected_by_default(
    site: Site, monkeypatch: pytest.MonkeyPatch, host: str
) -> None:
    """However they are written, and also if there is a proxy."""
    monkeypatch.delenv("COORDQ_HTTP_PRIVATE")
    monkeypatch.setenv("http_proxy", site.url(""))

    with pytest.raises(Reject, match="COORDQ_HTTP_PRIVATE"):
        fetch(site.url("/").replace("127.0.0.1", host))
    assert not site.asked


def test_which_addresses_are_public() -> None:
    """IPv6 has several ways to name an IPv4 address."""
    private = """10.0.0.1 169.254.169.254 100.100.100.200 192.0.0.192 224.0.0.1 :: ::1 fd00:ec2::254
        fe80::1%1 fec0::1 ff0e::1 ::10.0.0.1 ::ffff:100.64.0.1 64:ff9b::a00:1 2002:a00:1::
        2001::1"""

    assert not list(filter(http.is_public, private.split()))
    assert all(map(http.is_public, ["8.8.8.8", "2606:4700::1", "64:ff9b::808:808"]))


@pytest.mark.parametrize("private", ["*", "localhost", "127.0.0.0/8, ::1"])
def test_private_addresses_can_be_allowed(
    site: Site, monkeypatch: pytest.MonkeyPatch, private: str
) -> None:
    """All of them, by name, or by network."""
    monkeypatch.setenv("COORDQ_HTTP_PRIVATE", private)
    site.pages["/"] = (200, {}, b"")

    assert fetch(site.url("/").replace("127.0.0.1", "localhost")).status == 200


def test_redirects_to_private_addresses_are_rejected(site: Site) -> None:
    """A page cannot send the worker where a producer cannot."""
    site.pages["/"] = (302, {"location": "http://127.0.0.2/"}, b"")

    with pytest.raises(Reject, match=r"127\.0\.0\.2 has a private address"):
        fetch(site.url("/"))


def test_dns_rebinding_has_no_effect(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each connection goes to the address that was checked for it."""
    answers, resolve = iter(["127.0.0.1", "127.0.0.2"]), socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest: resolve(next(answers), *rest))
    site.pages["/"] = (302, {"location": "/again", "connection": "close"}, b"")

    with pytest.raises(Reject, match="private address"):
        fetch(site.url("/").replace("127.0.0.1", "changing.test"))
    assert [one["host"] for one in site.headers] == [f"changing.test:{site.server_port}"]


def test_credentials_stay_with_their_origin(site: Site, other_site: Site) -> None:
    """Another port gets none, and cannot use them by a redirect back."""
    site.pages["/"] = (302, {"location": "/same", "set-cookie": "session=1"}, b"")
    site.pages["/same"] = (302, {"location": other_site.url("/")}, b"")
    other_site.pages["/"] = (302, {"location": site.url("/back")}, b"")
    site.pages["/back"] = (200, {}, b"")
    secrets = {"authorization", "cookie", "x-api-key"}

    fetch(site.url("/").replace("//", "//me:secret@"), headers={"X-API-Key": "secret"})

    assert secrets <= set(site.headers[1])
    assert not secrets & {*other_site.headers[0], *site.headers[2]}


def test_tasks_share_no_cookies(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """One producer would get the session of another."""
    monkeypatch.setenv("COORDQ_HTTP_PER_HOST", "1")
    site.pages["/"] = (200, {"set-cookie": "session=1"}, b"")

    asyncio.run(fetch_all(site.url("/"), site.url("/")))

    assert [one.get("cookie") for one in site.headers] == [None, None]


def test_errors_and_results_have_no_passwords(site: Site) -> None:
    """They get into logs."""
    site.pages = {"/": (200, {}, b""), "/lost": (0, {}, b"")}
    url = site.url("/").replace("//", "//me:secret@")

    page, *errors = asyncio.run(fetch_all(url, url + "lost", "x" + url, url.replace("@", "/@")))
    errors += asyncio.run(fetch_all(url, headers={"x-key": "secret\n"}))

    assert page.url == site.url("/")
    assert not any("secret" in "".join(traceback.format_exception(one)) for one in errors)


def test_the_host_header_cannot_leave_the_list(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """One server often has many hosts."""
    monkeypatch.setenv("COORDQ_HTTP_HOSTS", "127.0.0.1")

    with pytest.raises(Reject, match="header Host"):
        fetch(site.url("/"), headers={"HOST": "admin.test"})


def test_a_server_cannot_choose_a_costly_encoding(site: Site) -> None:
    """A few kilobytes would become gigabytes before `max_bytes` is checked, or take minutes."""
    site.pages["/1"] = (200, {"content-encoding": "gzip"}, gzip.compress(b"a"))
    site.pages["/2"] = (200, {"content-encoding": "gzip, gzip"}, gzip.compress(gzip.compress(b"a")))
    site.pages["/3"] = (200, {"content-type": "text/plain; charset=punycode"}, b"abc")
    site.pages["/4"] = (200, {"content-encoding": "zstd"}, b"")

    once, twice, text, zstd = asyncio.run(fetch_all(*map(site.url, site.pages)))

    assert (once.bytes, type(twice), text.text, type(zstd)) == (1, Reject, "abc", Reject)


def test_json_is_text_and_a_port_out_of_range_is_no_address(site: Site) -> None:
    """Neither needs a retry or a download."""
    site.pages["/data"] = (200, {"content-type": "application/json"}, b"{}")

    assert fetch(site.url("/data")).text == "{}"
    with pytest.raises(Reject, match="is not an http"):
        fetch("http://127.0.0.1:65536/")
