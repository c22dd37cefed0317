"""`coordq.configure`, `.env` files and `coordq.run_worker`, without variables set by hand."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import coordq
from coordq.errors import InvalidInput, InvalidOption, Refused
from coordq.testing import InlineRunner
from tests.servers import Server
from tests.work.worker.process_tree import ProcessTree

EXAMPLES = Path(__file__).parents[3] / "docs/examples"
TASKS = """
import coordq
{setup}
agent = coordq.Agent("shop")

@agent.task
def where() -> str:
    return str(coordq.get_client().engine.address)
"""
LOGGING_TASKS = """
import coordq, logging
agent = coordq.Agent("shop")

@agent.task
def plain() -> None:
    logging.getLogger("shop").error("plain")

@agent.task(isolation="process")
def isolated() -> None:
    logging.getLogger("shop").error("isolated")
"""
LOGGING_SCRIPT = """
import coordq, logging, sys
logging.getLogger("shop").addHandler(logging.FileHandler(sys.argv[1]))
coordq.configure("redis://127.0.0.1:1")  # The argument `url` takes precedence.

if __name__ == "__main__":
    queues = ["default", "mail"]
    coordq.run_worker("jobs.py", url={url!r}, queues=queues, burst=True, preload={preload})
"""
BOOT_HOOK = """
class Boot(coordq.Middleware):
    def before_worker_boot(self):
        {call}

booted = coordq.Agent("booted", middleware=[Boot()])

@booted.task
def other() -> None: ...
"""
WEB = """
from fastapi import FastAPI
from configured import send_mail

app = FastAPI()

@app.post("/mails")
async def send() -> str:
    return await (await send_mail.delay_async(7)).result(timeout=60)
"""
TESTS = """
import importlib
from fastapi.testclient import TestClient
import configured, web

def test_without_a_fixture():
    configured.send_mail.delay(7)

def test_with_a_runner(coordq_runner):
    assert TestClient(web.app).post("/mails").json() == "sent to user 7"

def test_with_a_worker(coordq_worker):
    importlib.reload(configured)  # as when an application factory calls configure()
    coordq_worker(configured.agent)
    assert TestClient(web.app).post("/mails").json() == "sent to user 7"
"""

agent = coordq.Agent("mail")


@agent.task
def send_mail() -> None: ...


class Program(ProcessTree):
    """A Python program in the current folder. It is ready when it serves tasks."""

    ready_text = "serves:"

    def __init__(self, *words: str) -> None:
        super().__init__(Path.cwd())
        self._words = words

    def command(self) -> list[str]:
        return [sys.executable, *self._words]


def python(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An empty project with an embedded server of its own."""
    for name in os.environ:
        if name.startswith("COORDQ_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").touch()
    yield
    coordq.configure()


def write_application(way: str, url: str, namespace: str) -> None:
    if way == "configure":
        setup = f"coordq.configure(url={url!r}, namespace={namespace!r})"
    elif way == "boot":
        setup = BOOT_HOOK.format(call=f"coordq.configure({url!r}, namespace={namespace!r})")
    else:
        pytest.importorskip("dotenv")
        Path(".env").write_text(f"COORDQ_URL={url}\nCOORDQ_NAMESPACE={namespace}\n")
        setup = "import dotenv; dotenv.load_dotenv('.env')"
    Path("tasks.py").write_text(TASKS.format(setup=setup))


def test_configure_chooses_the_redis_of_delay_and_connect(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It wins over the environment, and a second call over the first."""
    monkeypatch.setenv("COORDQ_URL", "redis://127.0.0.1:1")
    coordq.configure(url=redis_url, namespace=f"{namespace}-first")
    send_mail.delay()
    coordq.configure(url=redis_url, namespace=namespace)

    handle = send_mail.delay()

    with coordq.connect() as client:
        assert client.namespace == namespace
        assert [task.id for task in client.tasks.list()] == [handle.id]


def test_configure_rejects_a_wrong_url_at_once() -> None:
    """The first `delay` may come hours later."""
    with pytest.raises(InvalidInput, match="is not a Redis address"):
        coordq.configure(url="localhost:6379")


def test_a_runner_keeps_tests_from_the_configured_redis(redis_url: str, namespace: str) -> None:
    """The application's `.env` file may name the production server."""
    coordq.configure(url=redis_url, namespace=namespace)
    with coordq.connect() as real, InlineRunner() as runner:
        send_mail.delay()
        with coordq.connect() as private:
            assert private.namespace == runner.client.namespace
        with pytest.raises(Refused):
            real.tasks.enqueue("send_mail")


@pytest.mark.long
@pytest.mark.parametrize(
    ("way", "options"),
    [("configure", ["-p", "2"]), ("dotenv", ["--preload"]), ("boot", [])],
    ids=["configure", "dotenv", "boot"],
)
def test_a_worker_uses_the_redis_of_its_application(
    redis_url: str, namespace: str, way: str, options: list[str]
) -> None:
    """It claims nothing on the embedded server, and still stops in good order."""
    write_application(way, redis_url, namespace)
    with (
        Program("-m", "coordq", "worker", "tasks.py", *options) as worker,
        coordq.connect(redis_url, namespace=namespace) as client,
    ):
        assert client.tasks.run("where", wait_timeout=60) == str(client.engine.address)
        assert worker.stop() == 0
        assert "error: child" not in worker.log()


@pytest.mark.long
@pytest.mark.parametrize(
    ("way", "words"),
    [
        ("configure", ["worker", "tasks.py", "--url", "embedded://"]),
        ("configure", ["worker", "tasks.py", "--namespace", "other"]),
        ("dotenv", ["dev", "tasks.py"]),
    ],
    ids=["url", "namespace", "dev"],
)
def test_a_worker_that_was_given_another_redis_exits(
    redis_url: str, namespace: str, way: str, words: list[str]
) -> None:
    """It would never see the tasks of its application."""
    write_application(way, redis_url, namespace)

    done = python("-m", "coordq", *words)

    assert done.returncode == 1
    assert "The application sets Redis to" in done.stderr
    assert "serves:" not in done.stderr


@pytest.mark.long
def test_a_fleet_does_not_go_on_with_the_embedded_server(redis_url: str, namespace: str) -> None:
    """Its spawner and supervisor cannot follow the workers to another Redis."""
    write_application("dotenv", redis_url, namespace)
    Path("fleet.toml").write_text('[groups.shop]\ntargets = ["tasks.py"]\nworkers = 1\n')
    fleet = Program("-m", "coordq", "fleet", "up")
    fleet.ready_text = "The application sets Redis to"
    with fleet:
        assert "serves:" not in fleet.log()
        fleet.stop()


@pytest.mark.long
def test_a_worker_may_spell_the_same_redis_differently(redis_url: str, namespace: str) -> None:
    """Workers often have other credentials or timeouts than the service."""
    write_application("configure", redis_url, namespace)
    own_url = redis_url.replace("127.0.0.1", "localhost") + "?socket_connect_timeout=9"

    done = python("-m", "coordq", "worker", "tasks.py", "--burst", "--url", own_url)

    assert done.returncode == 0, done.stderr


@pytest.mark.long
def test_a_fastapi_service_needs_no_environment_variable(new_server: Callable[..., Server]) -> None:
    """The example of the guide, with a web application, its worker and its tests."""
    pytest.importorskip("fastapi")
    pytest.importorskip("pydantic_settings")
    url = new_server().url
    shutil.copy(EXAMPLES / "guides/configured.py", ".")
    shutil.copy(EXAMPLES / "testing/isolated_conftest.py", "conftest.py")
    Path(".env").write_text(f"REDIS_URL={url}\n")
    Path("web.py").write_text(WEB)
    Path("test_web.py").write_text(TESTS)
    request = "import test_web as t; print(t.TestClient(t.web.app).post('/mails').text)"

    tests = python("-m", "pytest", "-q", "-p", "no:django")
    assert tests.returncode == 0, tests.stdout
    with coordq.connect(url, namespace="shop") as client:
        assert not list(client.tasks.list())

    with Program("-m", "coordq", "worker", "configured.py"):
        assert python("-c", request).stdout == '"sent to user 7"\n'


@pytest.mark.integration
def test_run_worker_serves_an_agent_until_it_is_stopped(redis_url: str, namespace: str) -> None:
    """Only the script calls `configure`, and the code after the worker runs."""
    Path("tasks.py").write_text(TASKS.format(setup=""))
    Path("main.py").write_text(
        "import coordq, tasks\n"
        "if __name__ == '__main__':\n"
        f"  coordq.configure({redis_url!r}, namespace={namespace!r})\n"
        "  coordq.run_worker(tasks.agent, queues={'default': 2, 'mail': 1}, label={'team': 'a'})\n"
        "  print('after the worker')\n"
    )
    with Program("main.py") as worker, coordq.connect(redis_url, namespace=namespace) as client:
        assert client.tasks.run("where", wait_timeout=60) == str(client.engine.address)
        assert "from default, mail\n" in worker.log()
        worker.signal(signal.SIGTERM)
        assert worker.wait() == 0
        assert "after the worker" in worker.log()


@pytest.mark.long
@pytest.mark.parametrize(("script", "preload"), [("tasks.py", False), ("main.py", True)])
def test_run_worker_without_a_main_guard_fails_and_says_why(script: str, *, preload: bool) -> None:
    """Otherwise each child would start a worker of its own."""
    Path("tasks.py").write_text(TASKS.format(setup=""))
    Path("main.py").write_text("import coordq\nfrom tasks import agent\n")
    with Path(script).open("a") as file:
        file.write(f"coordq.run_worker(agent, preload={preload})\n")

    done = python(script)

    assert done.returncode == 1
    assert 'under `if __name__ == "__main__":`' in done.stderr


@pytest.mark.long
@pytest.mark.parametrize(("script", "preload"), [("serve.py", False), ("bin/serve", True)])
def test_the_set_up_of_the_script_of_run_worker_applies_to_tasks(
    url: str, client: coordq.Client, script: str, *, preload: bool
) -> None:
    """The script holds no agent, and reads its arguments. The log names the order of the queues."""
    Path("bin").mkdir()
    Path("jobs.py").write_text(LOGGING_TASKS)
    Path(script).write_text(LOGGING_SCRIPT.format(url=url, preload=preload))
    client.tasks.enqueue_many([("plain", {}), ("isolated", {})])

    done = python(script, "audit.log")

    assert sorted(Path("audit.log").read_text().split()) == ["isolated", "plain"], done.stderr
    assert "in strict order (with --queues default:1,mail:1 they take turns)" in done.stderr


@pytest.mark.long
@pytest.mark.parametrize(("package", "imports"), [("shop", 2), ("tool", 1)])
def test_run_worker_imports_only_the_main_module_of_the_application(
    url: str, package: str, imports: int
) -> None:
    """Another package that is run with `python -m` may have no guard."""
    for folder in ("shop", "tool"):
        Path(folder).mkdir()
        Path(folder, "__init__.py").touch()
    Path("shop/tasks.py").write_text(TASKS.format(setup=""))
    Path(package, "__main__.py").write_text(
        "import coordq\nprint('set up', flush=True)\nif __name__ == '__main__':\n"
        f"    coordq.run_worker('shop.tasks', url={url!r}, burst=True, processes=1)\n"
    )

    done = python("-m", package)

    assert (done.returncode, (done.stdout + done.stderr).count("set up")) == (0, imports)


def test_run_worker_rejects_mistakes_before_it_connects() -> None:
    """They are errors of Python, and not usage texts of the command."""
    with pytest.raises(InvalidOption, match="did you mean 'concurrency'"):
        coordq.run_worker(agent, concurency=4)
    with pytest.raises(InvalidOption, match="is not a duration"):
        coordq.run_worker(agent, drain_timeout="soon")
    with pytest.raises(InvalidOption, match="has no tasks"):
        coordq.run_worker(coordq.Agent("empty"))


async def test_run_worker_cannot_run_in_an_event_loop() -> None:
    """People try it in the lifespan of FastAPI."""
    with pytest.raises(InvalidOption, match="needs the main thread"):
        coordq.run_worker(agent)


@pytest.mark.long
def test_a_command_says_that_it_ignores_a_dotenv_file() -> None:
    """An empty list from the embedded server looks as if the tasks were lost."""
    Path(".env").write_text("REDIS_URL=redis://127.0.0.1:1\n")

    assert "does not read .env" in python("-m", "coordq", "list").stderr
    assert ".env" not in python("-m", "coordq", "list", "--url", "embedded://").stderr


@pytest.mark.long
@pytest.mark.parametrize("first_use", ["plan edit p build", "agent register ada", "worker"])
def test_a_command_says_that_it_has_fallen_back_to_an_unused_redis(first_use: str) -> None:
    """The application's queue keeps running. A team's first command and later ones are quiet."""
    Path("tasks.py").write_text(TASKS.format(setup=""))
    words = ["worker", "tasks.py", "--burst"] if first_use == "worker" else first_use.split()

    def says(*command: str) -> bool:
        return "No worker has used" in python("-m", "coordq", *command).stderr

    with coordq.connect():  # This keeps the embedded server running.
        assert says("queue", "pause", "mail")
        if first_use == "worker":
            assert says("list", "--json")
            assert not says("show", "0" * 22, "--json")
            assert not says("list", "--url", "embedded://")
            assert not says("memory", "list")
        assert not says(*words)
        assert not says("list")
