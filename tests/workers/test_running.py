"""Tests of the agents in workers/ with a real worker."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

import coordq
from coordq.errors import TaskCancelled, TaskFailed
from coordq.work.worker.child.startup.loader import builtin_workers
from tests.waiting import wait_until

pytestmark = pytest.mark.integration

ROOT = Path(coordq.__path__[0]).resolve().parent
SLEEPER = ["sh", "-c", "echo $$; exec sleep 600"]
"""It speaks at once: also where a Python takes seconds to start, that is before its time is up."""


@pytest.fixture(scope="module")
def client(redis_url: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[coordq.Client]:
    """A client for a namespace with one worker for all files of workers/."""
    namespace = f"t-{os.urandom(6).hex()}"
    folder = tmp_path_factory.mktemp("worker")
    with coordq.connect(redis_url, namespace=namespace) as client:
        command = [sys.executable, "-m", "coordq", "worker", str(builtin_workers())]
        command += ["--url", redis_url, "--namespace", namespace, "--processes", "2"]
        with (folder / "log").open("wb") as log:
            worker = subprocess.Popen(
                command,
                cwd=ROOT,
                env=os.environ
                | {
                    "COORDQ_SHELL_ALLOW": f"echo **,sh -c **,{sys.executable} -u **",
                    "COORDQ_HTTP_PRIVATE": "127.0.0.1",
                },
                stdout=log,
                stderr=log,
            )
        try:
            wait_until(lambda: serving(client) == 2, what="the worker")
            yield client
        finally:
            worker.send_signal(signal.SIGTERM)
            worker.wait(60)


def serving(client: coordq.Client) -> int:
    return sum(
        child["state"] == "serving"
        for worker in client.workers.list()
        for child in worker.info["children"]
    )


def failure(client: coordq.Client, name: str, args: dict[str, Any], **options: Any) -> TaskFailed:
    with pytest.raises(TaskFailed) as caught:
        client.tasks.run(name, args, wait_timeout=60, **options)
    return caught.value


def test_echo(client: coordq.Client) -> None:
    """The result arrives."""
    assert client.tasks.run("echo", {"text": "hi"}, wait_timeout=60) == "hi"


def test_shell(client: coordq.Client) -> None:
    """The output is in the log, too."""
    handle = client.tasks.enqueue("shell", {"command": ["echo", "hello there"]})

    done = handle.result(60)

    assert (done["exit_code"], done["tail"]) == (0, "hello there")
    assert any("hello there" in line for line in client.tasks.logs(handle.id))


def test_command_that_is_not_allowed(client: coordq.Client) -> None:
    """The error has the allow-list."""
    error = failure(client, "shell", {"command": ["rm", "-rf", "/tmp/x"]})

    assert error.reason.startswith("rejected")
    assert "'rm' is not allowed here: the allowed commands are echo" in str(error)


def test_failed_commands_are_not_retried(client: coordq.Client) -> None:
    """It may be harmful to run a command twice."""
    error = failure(client, "shell", {"command": [sys.executable, "-u", "-c", "exit(7)"]})

    assert "exit code 7" in str(error)
    assert client.tasks.get(error.id).attempt == 1


@pytest.mark.parametrize("how", ["cancel", "timeout"])
def test_a_command_ends_with_its_task(client: coordq.Client, how: str) -> None:
    """After a cancellation and after a timeout."""
    options: dict[str, Any] = {"timeout": 5} if how == "timeout" else {}
    handle = client.tasks.enqueue("shell", {"command": SLEEPER}, **options)
    wait_until(lambda: client.tasks.logs(handle.id), what="the command to have started")
    pid = next(int(word) for word in client.tasks.logs(handle.id)[0].split() if word.isdigit())

    if how == "cancel":
        handle.cancel()
    with pytest.raises((TaskCancelled, TaskFailed)):
        handle.result(60)

    wait_until(lambda: not is_alive(pid), what="the command to be gone")


def is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_audit(client: coordq.Client, tmp_path: Path) -> None:
    """The report counts files that failed."""
    for number in range(5):
        (tmp_path / f"m{number}.py").write_text("import os\n\ndef f(a):\n    return a or 1\n")
    (tmp_path / "m5.py").write_text("def f(:\n")
    orders = [("audit_file", {"path": str(file)}) for file in sorted(tmp_path.glob("*.py"))]

    handles = client.tasks.enqueue_many(orders)
    metrics = [handle.result(60) for handle in handles[:5]]
    with pytest.raises(TaskFailed, match=r"m5\.py:1 does not parse"):
        handles[5].result(60)
    summary = client.tasks.run("audit_summary", {"files": [*metrics, None]}, wait_timeout=60)
    report = client.tasks.run("audit_report", {"summaries": [summary, summary]}, wait_timeout=60)

    assert {one["complexity_sum"] for one in metrics} == {2}
    assert (summary["files"], summary["missing"], summary["functions"]) == (5, 1, 5)
    assert (report["files"], report["imports"]) == (10, {"os": 10})


class Hello(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("content-type", "text/plain")
        self.end_headers()
        self.wfile.write(b"hello")

    def log_message(self, *_: object) -> None:
        """Log nothing."""


@pytest.mark.long
def test_fetch(client: coordq.Client) -> None:
    """Without httpx, the error says what to install."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Hello) as site:
        thread = Thread(target=site.serve_forever, args=(0.01,))
        thread.start()
        handle = client.tasks.enqueue(
            "fetch", {"url": f"http://127.0.0.1:{site.server_address[1]}"}
        )
        try:
            page = handle.result(60)
        except TaskFailed as error:
            page = {"text": "hello"} if "pip install 'coordq[http]'" in str(error) else {}
        site.shutdown()
        thread.join()

    assert page["text"] == "hello"
