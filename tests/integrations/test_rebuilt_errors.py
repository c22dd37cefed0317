"""The errors of real HTTP clients and SDKs can still be handled after a step has stored them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from importlib.util import find_spec
from threading import Thread
from typing import Any

import pytest

from coordq.work.replay.errors.stored_exceptions import dump_exception, load_exception

pytestmark = pytest.mark.integration

BODY = {"error": {"type": "rate_limit_error", "code": "slow_down", "message": "später"}}
KEY = "sk-not-to-be-stored"
HEADERS = {"Authorization": KEY}
REQUEST = {"model": "m", "messages": [], "max_tokens": 1}
CALLS: dict[str, Callable[[Any, str], Any]] = {
    "httpx": lambda httpx, url: httpx.post(url, headers=HEADERS).raise_for_status(),
    "requests": lambda requests, url: requests.post(url, headers=HEADERS).raise_for_status(),
    "openai": lambda sdk, url: connect(sdk, url).chat.completions.create(**REQUEST),
    "anthropic": lambda sdk, url: connect(sdk, url).messages.create(**REQUEST),
}
INSTALLED_SDKS = list(filter(find_spec, ["openai", "anthropic"]))
"""They are no dependencies of the tests. Install them to include their errors."""


def connect(sdk: Any, url: str) -> Any:
    return sdk.Client(base_url=url, api_key=KEY, max_retries=0)


class BusyProvider(BaseHTTPRequestHandler):
    """Answers with HTTP 429, or hangs up if the path says so."""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        if "hang-up" in self.path:
            return
        self.send_response(429)
        self.send_header("Retry-After", "7")
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(BODY, ensure_ascii=False).encode())


@pytest.fixture
def provider(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), BusyProvider) as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("path", ["busy", "hang-up"])
@pytest.mark.parametrize("library", ["httpx", "requests", *INSTALLED_SDKS])
def test_an_error_keeps_what_handlers_look_at(provider: str, library: str, path: str) -> None:
    """The API key is not stored with it."""
    module = pytest.importorskip(library)
    with pytest.raises(Exception, match=r"(?i)429|connect") as raised:
        CALLS[library](module, f"{provider}/{path}")
    original: Any = raised.value

    stored = dump_exception(original)
    error: Any = load_exception(stored)

    assert isinstance(error, type(original))
    assert (str(error), error.request.url) == (str(original), original.request.url)
    assert KEY.encode() not in stored
    for name in ("status_code", "code", "type", "body", "message", "request_id"):
        assert getattr(error, name, "absent") == getattr(original, name, "absent")
    if path == "busy":
        assert (error.response.json(), error.response.headers["retry-after"]) == (BODY, "7")
        for name in ("status_code", "text", "reason", "reason_phrase", "encoding", "url"):
            assert getattr(error.response, name, None) == getattr(original.response, name, None)
