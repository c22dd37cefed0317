"""The blob store backends: a folder or an S3 bucket. Their methods block and raise OSError."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

from coordq.base import features, settings
from coordq.engine.redis_url import RedisURL, mask_password
from coordq.errors import InvalidSetting, missing_extra

S3_RETRIES: Final[Any] = {"max_retries": 1, "retry_timeout": timedelta(seconds=5)}
"""The retry settings of the S3 client. One retry is enough, because our callers also retry."""


class FolderStore:
    """A folder on this machine, or one that all machines have mounted."""

    def __init__(self, folder: Path) -> None:
        self.shown = str(folder)
        self._folder = folder

    def put(self, path: str, body: bytes) -> None:
        """Writes a blob to disk. No reader knows the name yet, so the write need not be atomic."""
        target = self._folder / path
        target.parent.mkdir(parents=True, exist_ok=True)
        try:
            with target.open("wb") as file:
                file.write(body)
                file.flush()
                os.fsync(file.fileno())
        except OSError:
            target.unlink(missing_ok=True)
            raise

    def get(self, path: str) -> bytes | None:
        """Returns a blob, or None if it does not exist."""
        try:
            return (self._folder / path).read_bytes()
        except FileNotFoundError:
            # Check that the blob's folder exists. If it does not, the store is probably not
            # mounted, so let `stat` raise instead of reporting the blob as missing.
            (self._folder / path).parent.stat()
            return None

    def delete(self, path: str) -> None:
        """Deletes a blob if it exists."""
        (self._folder / path).unlink(missing_ok=True)


class S3Store:
    """A bucket and a prefix. Credentials, region and endpoint come from the `AWS_` variables."""

    def __init__(self, url: str) -> None:
        self.shown = url
        try:
            with features.loading:
                from obstore import exceptions, store
        except ImportError as error:
            raise missing_extra(f"COORDQ_BLOB_URL={url} needs obstore", "s3") from error
        self._error = exceptions.BaseError
        self._bucket = self._call(lambda: store.S3Store.from_url(url, retry_config=S3_RETRIES))

    def put(self, path: str, body: bytes) -> None:
        """Uploads a blob in one request, so that a failure leaves no parts behind."""
        self._call(lambda: self._bucket.put(path, body, use_multipart=False))

    def get(self, path: str) -> bytes | None:
        """Returns a blob, or None if it does not exist."""
        try:
            return self._call(lambda: bytes(self._bucket.get(path).bytes()))
        except FileNotFoundError:
            return None

    def delete(self, path: str) -> None:
        """Deletes a blob if it exists."""
        self._call(lambda: self._bucket.delete(path))

    def _call[T](self, request: Callable[[], T]) -> T:
        # Reject the request if a parent process used S3 before it forked this process. The S3
        # client's threads do not survive a fork, so the request would hang.
        if _first_s3_process() != os.getpid():
            raise InvalidSetting(
                f"COORDQ_BLOB_URL={self.shown} cannot be used in a process that was forked after "
                "its parent had used S3. Fork earlier, or start the process with spawn."
            )
        try:
            return request()
        except (self._error, FileNotFoundError) as error:
            # obstore raises FileNotFoundError for any HTTP 404, which a missing bucket or a wrong
            # endpoint causes too. Only the body of the answer says that the object is missing.
            if isinstance(error, FileNotFoundError) and "NoSuchKey" in str(error):
                raise
            if "NoSuchBucket" in str(error):
                raise OSError(f"the bucket of {self.shown} does not exist") from error
            raise OSError(str(error).partition("\n")[0]) from error


def has_store(address: RedisURL) -> bool:
    """Returns whether this process has a blob store."""
    return bool(settings.get("BLOB_URL")) or address.kind in {"embedded", "fake"}


def open_store(address: RedisURL) -> FolderStore | S3Store:
    """Returns the store at COORDQ_BLOB_URL, or the default store of an embedded or fake server.

    Raises InvalidSetting if the URL is invalid or no store is configured (no-blob-store).
    """
    if url := settings.get("BLOB_URL"):
        return _store_at(url)
    if address.kind == "embedded":
        return FolderStore(Path(address.path, "blobs"))
    if address.kind == "fake":
        return FolderStore(Path(_temporary_folder().name))
    raise InvalidSetting(
        "A large value is in a blob store, but this process has none. Set COORDQ_BLOB_URL as in "
        "the process that stored it.",
        code="no-blob-store",
    )


@cache
def _store_at(url: str) -> FolderStore | S3Store:
    if url.startswith("/"):
        return FolderStore(Path(url))
    parts = urlsplit(url)
    if url.startswith("file:///") and not parts.query:
        return FolderStore(Path(unquote(parts.path)))
    if parts.scheme == "s3" and parts.netloc and not parts.query and "@" not in url:
        return S3Store(url)
    raise InvalidSetting(
        f"COORDQ_BLOB_URL={mask_password(url.partition('?')[0])} is not a blob store. Use an "
        "absolute path, file:///path or s3://bucket/prefix, without credentials or parameters."
    )


@cache
def _first_s3_process() -> int:
    return os.getpid()


@cache
def _temporary_folder() -> tempfile.TemporaryDirectory[str]:
    return tempfile.TemporaryDirectory(prefix="coordq-blobs-")
