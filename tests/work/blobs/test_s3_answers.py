"""What the different 404 answers of an S3 server mean, with a stand-in on loopback."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from coordq import Client
from coordq.work.tasks.blobs._sync.api import load
from coordq.work.values.blob_reference import write_reference
from tests.raising import raises_code

pytestmark = pytest.mark.integration
ANSWERS = {
    "values": b'<?xml version="1.0"?>\n<Error><Code>NoSuchKey</Code></Error>',
    "mistyped": b'<?xml version="1.0"?>\n<Error><Code>NoSuchBucket</Code></Error>',
    "proxy": b"<html>404 page not found</html>",
}


class NotFound(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = ANSWERS[Path(self.path).parts[1]]
        self.send_response(404)
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture(autouse=True)
def endpoint(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    pytest.importorskip("obstore")
    with ThreadingHTTPServer(("127.0.0.1", 0), NotFound) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", "none")
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "none")
        yield
        server.shutdown()


@pytest.mark.parametrize(
    ("bucket", "code", "cause"),
    [
        ("values", "blob-lost", "is missing in s3://values"),
        ("mistyped", "blob-store-unavailable", "the bucket of s3://mistyped/.* does not exist"),
        ("proxy", "blob-store-unavailable", "404 page not found"),
    ],
)
def test_only_a_missing_object_is_a_lost_value(
    client: Client, monkeypatch: pytest.MonkeyPatch, bucket: str, code: str, cause: str
) -> None:
    """A worker makes a dead letter for a lost value, and waits for an unavailable store."""
    monkeypatch.setenv("COORDQ_BLOB_URL", f"s3://{bucket}/{client.namespace}")
    reference = write_reference(f"{'0' * 22}.{'0' * 32}", 1, "")

    with raises_code(code, match=cause):
        load(client.engine, reference, patient=False)
