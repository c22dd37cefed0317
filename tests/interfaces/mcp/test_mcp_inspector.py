"""The MCP Inspector, a client in TypeScript, lists and calls the tools."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from coordq import Client
from tests.interfaces.mcp.support import TOKENS, MCPServerProcess

pytestmark = pytest.mark.integration
PREFIX = Path(sys.prefix) / "mcp-inspector"


def inspect(home: Path, *words: str) -> Any:
    """Runs its command line. Without it the test is skipped, or in CI it fails."""
    program = PREFIX / "node_modules" / ".bin" / "mcp-inspector"
    if not program.exists():
        end = pytest.fail if os.environ.get("REQUIRE_MCP_INSPECTOR") else pytest.skip
        end("scripts/install/mcp-inspector installs the MCP Inspector")
    path = f"{PREFIX}/node/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [program, "--cli", *words, "--format=json", "--connect-timeout=60000"],
        env={"PATH": path, "HOME": str(home)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Warning" not in done.stderr  # --strict has found a schema that some models refuse
    return json.loads(done.stdout)["result"]


def list_and_call(home: Path, client: Client, *server: str) -> None:
    assert len(inspect(home, *server, "--method=tools/list", "--strict")["tools"]) == 20
    call = ["--method=tools/call", "--tool-name=task_enqueue", "--tool-arg"]
    answer = inspect(home, *server, *call, "name=greet", 'args={"name": "Ada"}')
    assert client.tasks.get(answer["structuredContent"]["id"]).args == {"name": "Ada"}


@pytest.mark.long
def test_over_stdio(client: Client, url: str, tmp_path: Path) -> None:
    """Editors start the server this way; `--strict` checks that all models take the schemas."""
    list_and_call(tmp_path, client, "coordq", "mcp", "-e", f"COORDQ_URL={url}")


def test_over_http(client: Client, url: str, tmp_path: Path) -> None:
    """A client without our SDK finds the mistakes that both of its sides would make."""
    with MCPServerProcess(tmp_path, url) as server:
        header = f"Authorization: Bearer {TOKENS['ada']}"
        list_and_call(tmp_path, client, server.url, "--header", header)
        assert server.stop() == 0
