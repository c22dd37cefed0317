"""A certificate, and a TLS proxy such as managed services put in front of their servers."""

from __future__ import annotations

import asyncio
import shutil
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from coordq.engine.sync_loop_runner import LoopRunner
from tests.servers import HOST
from tests.stream_servers import close_server


def make_certificate(folder: Path, name: str = f"IP:{HOST}") -> tuple[Path, Path]:
    """A certificate for `name` that is its own authority, and its key."""
    if shutil.which("openssl") is None:
        pytest.skip("no openssl on PATH")
    command = (
        "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 "
        f"-subj /O={folder.name} -addext subjectAltName={name} -out cert.pem -keyout key.pem"
    )
    subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    return folder / "cert.pem", folder / "key.pem"


@contextmanager
def tls_proxy(port: int, certificate: tuple[Path, Path]) -> Iterator[int]:
    """Yields a port that speaks TLS and leads to `port`. The bundled server has no TLS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        replies, requests = await asyncio.open_connection(HOST, port)
        with suppress(asyncio.CancelledError):
            await asyncio.gather(_copy(reader, requests), _copy(replies, writer))

    runner = LoopRunner()
    server = runner.run(lambda: asyncio.start_server(serve, HOST, 0, ssl=context))
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        runner.close(lambda: close_server(server))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    try:
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
    finally:
        writer.transport.abort()
