"""`coordq dev`, `coordq demo` and the compose file print a link that opens the dashboard."""

from __future__ import annotations

import re
import signal
import socket
import sys
from pathlib import Path

import httpx
import pytest
import yaml

from coordq import Client
from tests.integrations.django.support import Command
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]
COORDQ = (sys.executable, "-m", "coordq")
DEV = ("dev", str(ROOT / "workers/echo.py"))
SMALL_DEMO = ("demo", "--limit", "3", "--no-kill")
ANY_PORT = "COORDQ_DASHBOARD_PORT=0"
ADVICE = "pip install 'coordq[web]'"


@pytest.fixture(autouse=True)
def _needs_the_extra() -> None:
    pytest.importorskip("starlette")


@pytest.fixture
def without_extra(tmp_path: Path) -> str:
    """A variable with which Jinja2 is not found."""
    (tmp_path / "jinja2.py").write_text("raise ModuleNotFoundError(name='jinja2')")
    return f"PYTHONPATH={tmp_path}"


def last_link(command: Command) -> str:
    """The last address in the output."""
    return str(re.findall(r"http://\S+", command.log())[-1])


def content(link: str) -> str:
    """Opens a link as a browser does, and returns the content of its page."""
    with httpx.Client(follow_redirects=True, timeout=60, trust_env=False) as browser:
        page = browser.get(link).raise_for_status()
        return wait_until(lambda: browser.get(page.url, headers={"X-Coordq-Version": "-"}).text)


@pytest.mark.long
def test_dev_takes_a_free_port(tmp_path: Path, client: Client, url: str) -> None:
    """A second project can run beside the first, and its dashboard ends with it."""
    client.tasks.enqueue("resize", queue="thumbnails")
    client.queues.pause("thumbnails")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = f"COORDQ_DASHBOARD_PORT={taken.getsockname()[1]}"
        words = ("/usr/bin/env", port, *COORDQ, *DEV, "--url", url)
        with Command(tmp_path, *words, ready_text="Ctrl-C stops all") as dev:
            try:
                assert "thumbnails" in content(last_link(dev))
            finally:
                assert dev.stop() == 130

    with pytest.raises(httpx.ConnectError):
        content(last_link(dev))


@pytest.mark.long
def test_dev_runs_without_the_extra(tmp_path: Path, url: str, without_extra: str) -> None:
    """One line says how to get the dashboard."""
    words = ("/usr/bin/env", without_extra, *COORDQ, *DEV, "--url", url)
    with Command(tmp_path, *words, ready_text="Ctrl-C stops all") as dev:
        dev.wait_for("serves:")
        assert dev.stop() == 130

    (line,) = [line for line in dev.log().splitlines() if "dashboard" in line.lower()]
    assert line == f"The dashboard needs the module jinja2: {ADVICE}."


@pytest.mark.long
def test_the_demo_can_stay_open(tmp_path: Path) -> None:
    """Its link leads to the fleet, and Ctrl-C after the report is no failure."""
    words = ("/usr/bin/env", ANY_PORT, *COORDQ, *SMALL_DEMO, "--keep-open")
    with Command(tmp_path, *words, ready_text="stays open") as demo:
        try:
            assert "east-1" in content(last_link(demo).replace("/?", "/workers?"))
        finally:
            demo.signal(signal.SIGINT)
            assert demo.wait() == 0

    assert demo.log().index(last_link(demo)) < demo.log().index("Starting")
    with pytest.raises(httpx.ConnectError):
        content(last_link(demo))


@pytest.mark.long
def test_the_demo_needs_the_extra_only_to_stay_open(tmp_path: Path, without_extra: str) -> None:
    """It refuses the option before it runs the flow."""
    words = ("/usr/bin/env", without_extra, *COORDQ, *SMALL_DEMO)
    with Command(tmp_path, *words, ready_text=ADVICE) as demo:
        assert demo.wait(120) == 0
    with Command(tmp_path, *words, "--keep-open", ready_text=ADVICE) as demo:
        assert demo.wait() == 2
        assert "Starting" not in demo.log()


@pytest.mark.parametrize("token", ["", pytest.param("a" * 32, marks=pytest.mark.long)])
def test_the_compose_service_needs_a_token(tmp_path: Path, url: str, token: str) -> None:
    """Its command runs here as in the container, but on loopback. A given token is not logged."""
    service = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"]["dashboard"]
    script = service["command"][0].replace("$$", "$")
    variables = (f"PATH={Path(sys.executable).parent}:/bin", f"COORDQ_URL={url}", ANY_PORT)
    words = ("/usr/bin/env", *variables, f"COORDQ_TOKEN={token}", *service["entrypoint"], script)
    with Command(tmp_path, *words, ready_text="http://127.0.0.1") as server:
        address, logged = last_link(server), re.findall(r"the token (\w+)", server.log())
        probe = service["healthcheck"]["test"][-1].replace("http://127.0.0.1:8075/", address)

        assert len(logged) == (0 if token else 1)
        assert httpx.get(address, trust_env=False).status_code == 403
        form = {"token": token or logged[0]}
        page = httpx.post(address, data=form, trust_env=False, follow_redirects=True)
        assert "Overview" in page.text
        with Command(tmp_path, sys.executable, "-c", probe, ready_text="") as check:
            assert check.wait() == 0
        assert server.stop() == 0

    assert service["ports"] == ["127.0.0.1:8075:8075"]
    assert re.search(r'pip install "\.\[[\w,]*\bweb\b', (ROOT / "Dockerfile").read_text())
