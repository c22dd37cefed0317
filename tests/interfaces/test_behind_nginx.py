"""Every server works under a path prefix behind a real nginx, with the documented settings."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

import coordq
from coordq.testing import InProcessWorker
from tests.interfaces.http.api_setup import agent, read_events, serving
from tests.pages import DOCS
from tests.servers import dying_with_parent, free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.integration
TOKEN = "token-0123456789-ada"
HOST = "example.com"
PREFIX = "/queue"


@contextmanager
def nginx(folder: Path, upstream: str) -> Iterator[int]:
    """Runs nginx with the location of the documentation, and yields its port."""
    binary = shutil.which("nginx", path=f"{sys.prefix}/nginx/sbin") or shutil.which("nginx")
    if binary is None:
        give_up = pytest.fail if os.environ.get("REQUIRE_NGINX") else pytest.skip
        give_up("there is no nginx: run scripts/install/nginx")
    page = (DOCS / "production/security.md").read_text()
    location = page.split("```nginx")[1].split("```")[0].replace("http://127.0.0.1:8077", upstream)
    port = free_port()
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = "".join(f"{kind}_temp_path {kind};" for kind in kinds)
    (folder / "nginx.conf").write_text(
        "user root; "  # only root heeds it, and the default group `nobody` may not exist
        "daemon off; master_process off; pid nginx.pid; error_log stderr; events {} "
        f"http {{ access_log off; {temporary} server {{ listen 127.0.0.1:{port}; {location} }} }}"
    )

    def is_listening() -> bool:
        assert process.poll() is None, "nginx has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = dying_with_parent(str(binary), "-p", folder, "-c", "nginx.conf", "-e", "stderr")
    with subprocess.Popen(command) as process:
        try:
            wait_until(is_listening)
            yield port
        finally:
            process.terminate()


def use_api(http: httpx.Client) -> None:
    location = http.post(f"{PREFIX}/tasks/chat").headers["location"]
    with http.stream("GET", f"{location}/stream") as stream:
        events = read_events(stream.iter_lines())
        assert next(events)[0] == "chunk"  # while the task waits, so nginx has not held it back
        http.post(f"{location}/cancel")
        assert list(events)[-1][1]["state"] == "cancelled"
    assert http.get(f"{PREFIX}/openapi.json").json()["servers"] == [{"url": PREFIX}]
    assert http.get(location, headers={"Authorization": ""}).json()["code"] == "invalid-token"


def use_a2a(http: httpx.Client) -> None:
    agent_url = wait_until(lambda: http.get(f"{PREFIX}/").json().get("shop"))
    assert agent_url.startswith(f"http://{HOST}{PREFIX}/agents/shop")
    path = urlsplit(agent_url).path
    assert agent_url in http.get(f"{path.rstrip('/')}/.well-known/agent-card.json").text
    call = {"jsonrpc": "2.0", "id": 1, "method": "ListTasks", "params": {}}
    assert "result" in http.post(path, json=call, headers={"A2A-Version": "1.0"}).json()


def use_mcp(http: httpx.Client) -> None:
    call = {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
    accept = {"Accept": "application/json, text/event-stream"}
    assert "task_enqueue" in http.post(f"{PREFIX}/mcp", json=call, headers=accept).text


def use_dashboard(http: httpx.Client) -> None:
    own_page = {"Origin": f"http://{HOST}", "HX-Request": "true"}
    login = http.post(f"{PREFIX}/tasks", data={"token": TOKEN}, headers=own_page)
    assert login.headers["location"] == f"{PREFIX}/tasks"
    assert f"Path={PREFIX};" in login.headers["set-cookie"]  # other sites of the host get none
    links = set(re.findall(r'(?:href|src)="(/[^"]*)', http.get(f"{PREFIX}/tasks").text))
    assert any("/static/" in link for link in links)
    assert [link for link in links if not http.get(link).is_success] == []
    action = {"action": "cancel-task", "id": "1"}
    assert http.post(f"{PREFIX}/actions", data=action, headers=own_page).is_success


def use_metrics(http: httpx.Client) -> None:
    assert "coordq_" in http.get(f"{PREFIX}/metrics").text


@pytest.mark.parametrize(
    ("command", "use"),
    [
        ("api", use_api),
        pytest.param("a2a", use_a2a, marks=pytest.mark.long),
        pytest.param("mcp --http", use_mcp, marks=pytest.mark.long),
        ("dashboard", use_dashboard),
        pytest.param("metrics", use_metrics, marks=pytest.mark.long),
    ],
)
def test_a_server_works_under_a_prefix(
    url: str,
    client: coordq.Client,
    tmp_path: Path,
    command: str,
    use: Callable[[httpx.Client], None],
) -> None:
    """Whether or not nginx removes the prefix. A probe needs no token, prefix or host name."""
    words = [*command.split(), "--path-prefix", PREFIX]
    if command != "metrics":
        (tmp_path / "tokens").write_text(f"ada write {TOKEN}")
        words += ["--allow-host", HOST, "--token-file", str(tmp_path / "tokens")]
    headers = {"Host": HOST, "Authorization": f"Bearer {TOKEN}"}

    with InProcessWorker(client, agent), serving(url, *words) as printed:
        direct, prefix, _ = printed.partition(PREFIX)
        assert prefix
        assert httpx.get(f"{direct}/healthz", headers={"Host": "pod"}, timeout=60).json()["healthy"]
        for upstream in (direct, f"{direct}/"):
            with (
                nginx(tmp_path, upstream) as port,
                httpx.Client(
                    base_url=f"http://127.0.0.1:{port}", headers=headers, timeout=60
                ) as http,
            ):
                assert http.get(f"{PREFIX}/healthz", headers={"Authorization": ""}).is_success
                use(http)
