"""schemathesis sends valid and invalid requests, which it derives from the OpenAPI document."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import httpx
import pytest

import coordq
from coordq.testing import InProcessWorker
from tests.interfaces.http.api_setup import agent, announcement, bearer

pytestmark = pytest.mark.long
CHECKS = (
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
)


@pytest.mark.parametrize("has_real_id", [False, True])
def test_no_request_causes_a_server_error(
    url: str, client: coordq.Client, tmp_path: Path, *, has_real_id: bool
) -> None:
    """Random ids end at the 404, so a second run has that of a task."""
    schemathesis = pytest.importorskip("schemathesis")
    with InProcessWorker(client, agent), announcement(url, "api") as printed:
        root, login = printed["url"], bearer(printed["token"])
        document = httpx.get(f"{root}/openapi.json", headers=login).json()
        schemathesis.openapi.from_dict(document).validate()
        # A task with a random delay would hold its request for minutes, and its stream for ever.
        settings = '[parameters]\n"query.wait" = 0.01\n'
        command = [
            str(Path(sys.executable).with_name("schemathesis")),
            "run",
            f"{root}/openapi.json",
        ]
        command += ["--checks", ",".join(CHECKS), "--phases", "coverage,fuzzing", "-n", "60"]
        command += ["--header", f"Authorization: Bearer {printed['token']}"]
        if has_real_id:
            task_id = client.tasks.enqueue("add", {"a": 1}).id
            settings += f'"path.id" = "{task_id}"\n'
            command += ["--include-path-regex", "id"]
        else:
            command += ["--exclude-operation-id", "stream_task"]
        (tmp_path / "schemathesis.toml").write_text(settings)

        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    sys.stdout.write(done.stdout + done.stderr)
    assert done.returncode == 0
