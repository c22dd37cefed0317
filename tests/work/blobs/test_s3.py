"""Large values on a real S3 server, SeaweedFS. `scripts/install/seaweedfs` installs it."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Self

import httpx
import pytest

import coordq
from coordq import Client, Context
from coordq.errors import TaskFailed
from coordq.testing import InProcessWorker, run_burst
from tests.raising import raises_code
from tests.servers import dying_with_parent, free_port
from tests.waiting import wait_until
from tests.work.blobs.support import LARGE, expire, sweep_later, tracked

pytestmark = pytest.mark.long
INSTALLED = Path(__file__).parents[3] / ".venv/seaweedfs/bin"
MISSING = "There is no SeaweedFS: run scripts/install/seaweedfs."
IDENTITY = {
    "name": "tester",
    "credentials": [{"accessKey": "tester", "secretKey": "secret"}],
    "actions": ["Admin"],
}

agent = coordq.Agent("large")
runs: list[str] = []


@agent.task
async def echo(value: str) -> str:
    return value


@agent.task
async def produce(ctx: Context) -> str:
    runs.append(ctx.task_id)
    return LARGE


class S3Server:
    """SeaweedFS on loopback, with the bucket `values`. Its data outlives a restart."""

    def __init__(self, program: str, folder: Path) -> None:
        (folder / "s3.json").write_text(json.dumps({"identities": [IDENTITY]}))
        parts = ("master", "volume", "filer", "s3")
        self.ports = {f"{one}.port{kind}": free_port() for one in parts for kind in ("", ".grpc")}
        self.endpoint = f"http://127.0.0.1:{self.ports['s3.port']}"
        self._folder = folder
        self._command = [
            *(program, "server", "-s3", f"-dir={folder}", f"-s3.config={folder}/s3.json"),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.port.iceberg=0"),
            *("-master.telemetry=false", "-master.volumeSizeLimitMB=64", "-volume.max=20"),
            *("-master.raftHashicorp", "-master.electionTimeout=1s"),
            *(f"-filer.localSocket={folder}/f", f"-s3.localSocket={folder}/s"),
            *(f"-{option}={port}" for option, port in self.ports.items()),
        ]

    def start(self, *options: str) -> Self:
        with (self._folder / "log").open("ab") as log:
            command = dying_with_parent(*self._command, *options)
            self._process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder)
        wait_until(lambda: self._answers(f"{self.endpoint}/status"), what="SeaweedFS")
        self._answers(f"http://127.0.0.1:{self.ports['filer.port']}/buckets/values/", "POST")
        return self

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def bucket(self) -> Any:
        return pytest.importorskip("obstore.store").S3Store("values")

    def paths(self, namespace: str) -> list[str]:
        return [one["path"] for one in self.bucket().list(f"app/{namespace}").collect()]

    @staticmethod
    def _answers(url: str, method: str = "GET") -> bool:
        try:
            return httpx.request(method, url, timeout=5, trust_env=False).is_success
        except httpx.TransportError:
            return False


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    program = shutil.which("weed") or shutil.which("weed", path=INSTALLED)
    if program is None:
        (pytest.fail if os.environ.get("REQUIRE_S3") else pytest.skip)(MISSING)
    pytest.importorskip("obstore")
    server = S3Server(str(program), tmp_path_factory.mktemp("s3")).start()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COORDQ_BLOB_URL", "s3://values/app")
        patch.setenv("AWS_ENDPOINT", server.endpoint)
        patch.setenv("AWS_ALLOW_HTTP", "true")
        patch.setenv("AWS_ACCESS_KEY_ID", "tester")
        patch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
        yield server
    server.kill()


def test_values_arrive_and_are_deleted_after_their_task(client: Client, s3: S3Server) -> None:
    """Uploads, downloads and deletions are signed requests to a real server."""
    client.engine.redis_timeout_s = 60  # a new server needs time for its first volume
    handle = echo.enqueue(client, LARGE * 3)
    run_burst(client, agent)
    sweep_later(client)
    assert handle.result(0) == LARGE * 3
    assert len(s3.paths(client.namespace)) == 2

    expire(client, handle.id)
    sweep_later(client)

    assert (s3.paths(client.namespace), tracked(client)) == ([], [])


def test_a_lost_object_ends_its_task(client: Client, s3: S3Server) -> None:
    """S3's answer for a missing object must not be taken for an outage."""
    handle = echo.enqueue(client, LARGE)
    s3.bucket().delete(s3.paths(client.namespace))
    run_burst(client, agent)

    with pytest.raises(TaskFailed, match=r"blob-lost.*missing in s3://values/app"):
        handle.result(0)
    expire(client, handle.id)
    sweep_later(client)
    assert tracked(client) == []


@pytest.mark.usefixtures("s3")
def test_a_process_that_is_forked_after_an_upload_gets_an_error_and_does_not_hang(url: str) -> None:
    """The threads of obstore do not survive a fork."""
    program = (
        f"import coordq, os, signal\nclient = coordq.connect({url!r}, redis_timeout=60)\n"
        "client.tasks.enqueue('echo', {'value': 'x' * 2**21})\n"
        "os.wait() if os.fork() else signal.alarm(60)\n"
        "client.tasks.enqueue('echo', {'value': 'x' * 2**21})\n"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)

    assert b"forked after its parent had used S3" in done.stderr


@pytest.mark.parametrize("outage", ["away", "full"])
def test_an_outage_loses_neither_a_result_nor_an_attempt(
    url: str, s3: S3Server, outage: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Both tasks have a single attempt, and one result exists only in the worker's memory."""
    with coordq.connect(url, redis_timeout=1) as client:
        reader = client.tasks.enqueue("echo", {"value": LARGE}, max_attempts=1)
        s3.kill()
        if outage == "full":
            s3.start("-volume.minFreeSpace=100")
        with InProcessWorker(client, agent):
            writer = client.tasks.enqueue("produce", max_attempts=1)
            wait_until(lambda: "blob store cannot be used" in caplog.text, what="a failed upload")
            with raises_code("blob-store-unavailable"):
                client.tasks.enqueue("echo", {"value": LARGE})
            s3.kill()
            s3.start()

            client.engine.redis_timeout_s = 60
            assert (reader.result(120), writer.result(120)) == (LARGE, LARGE)
    assert runs.count(writer.id) == 1
