#!/usr/bin/env python3
"""Runs docker-compose.yml through kills, hangs and restarts, and checks that no task is lost.

It also builds and runs the Dockerfile of the guide. It needs Docker with Compose 2.24.4 or newer,
and no Python packages. It works on a copy of the checkout, with its own project name and ports,
so it does not touch a fleet that you have started. It removes its containers, volumes and images.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[2]
GUIDE: Final = ROOT / "docs/examples/production/image"
FILES: Final = (
    *("docker-compose.yml", "Dockerfile", ".dockerignore"),
    *("pyproject.toml", "constraints.txt", "README.md", "LICENSE"),
)
FOLDERS: Final = ("coordq", "docs", "lua", "workers", "scripts/deploy")
FREE_PORTS: Final = """
services:
  redis:
    ports: !override ["127.0.0.1::6379"]
  dashboard:
    ports: !override ["127.0.0.1::8075"]
  prometheus:
    ports: !override ["127.0.0.1::9090"]
"""
WAIT_S: Final = 300
COMMAND_TIMEOUT_S: Final = 1200
OTHER_USERS: Final = ("1000550000:0", "4321:4321")
"""One as OpenShift assigns it, and one without the group of root."""


class ComposeCheckFailed(Exception):
    """The deployment did not do what its files say."""


def expect(found: object, wanted: object, what: str) -> None:
    """Fails unless the two values are equal."""
    if found != wanted:
        raise ComposeCheckFailed(f"{what}: expected {wanted!r:.200}, but found {found!r:.200}")


def wait_for[T](condition: Callable[[], T], what: str) -> T:
    """Returns the first true value of a condition."""
    deadline = time.monotonic() + WAIT_S
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise ComposeCheckFailed(f"Waited {WAIT_S} s for {what}.")
        time.sleep(2)
    return value


class ComposeProject:
    """A copy of the checkout, and the containers that run it."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.name = f"coordq-check-{secrets.token_hex(4)}"
        self.image = f"{self.name}-worker"
        self.results: dict[str, Any] = {}
        """The results that were read so far, by the id of the task."""
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("COORDQ_", "COMPOSE_", "REDIS_"))
        }

    def copy_checkout(self) -> None:
        """Fills the folder, and adds the tasks of the checks."""
        for name in FILES:
            shutil.copy(ROOT / name, self.folder)
        ignored = shutil.ignore_patterns("__pycache__")
        for name in FOLDERS:
            shutil.copytree(ROOT / name, self.folder / name, ignore=ignored)
        shutil.copy(ROOT / "scripts/checks/compose_tasks.py", self.folder / "workers/trial.py")
        (self.folder / "docker-compose.override.yml").write_text(FREE_PORTS)

    def docker(self, line: str) -> str:
        """Runs a command of Docker, and returns its output."""
        done = subprocess.run(
            ["docker", *shlex.split(line)],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_TIMEOUT_S,
            check=False,
        )
        if done.returncode != 0:
            output = done.stdout + done.stderr
            raise ComposeCheckFailed(f"`docker {line}` exited with {done.returncode}:\n{output}")
        return done.stdout.strip()

    def compose(self, line: str) -> str:
        return self.docker(f"compose --project-name {self.name} {line}")

    def inspect(self, name: str) -> Any:
        return json.loads(self.docker(f"inspect {name}"))[0]

    def up(self, options: str = "") -> None:
        """Starts what does not run, and waits until it is healthy and has a leader."""
        self.compose(f"{options} up --detach --wait")
        wait_for(self.leader, "a leader")

    def coordq(self, line: str) -> Any:
        """Runs a command in the dashboard's container, which no check kills."""
        return json.loads(self.compose(f"exec -T dashboard coordq --json {line}"))

    def enqueue(self, line: str) -> str:
        return str(self.coordq(f"enqueue {line}")["id"])

    def result(self, task_id: str) -> Any:
        """Waits for a result, which must be the same each time that it is read."""
        result = self.coordq(f"result {task_id} --timeout {WAIT_S}s")["result"]
        expect(result, self.results.setdefault(task_id, result), f"The result of {task_id}")
        return result

    def leader(self) -> str:
        """Returns the container of the leader, or an empty string."""
        leader = self.coordq("fleet status")["leader"]
        return str(leader["name"]).partition(".")[0] if leader else ""

    def container_at(self, gate: str) -> str:
        """Waits until a task has reached a gate, and returns the container that runs it."""
        pattern = re.compile(rf"(\w+) is at the gate {gate}\b")
        containers = wait_for(lambda: pattern.findall(self.compose("logs worker")), "a task")
        return str(containers[-1])

    def open_gate(self, gate: str) -> None:
        (self.folder / "workers" / gate).touch()

    def get(self, service: str, port: int, path: str) -> tuple[int, bytes]:
        """Returns the status and the body of a page on a published port."""
        connection = HTTPConnection(self.compose(f"port {service} {port}"), timeout=WAIT_S)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()


def check_start(project: ComposeProject) -> None:
    """The fleet starts, runs a task, and is monitored."""
    project.compose("build")
    project.up()
    answer = project.compose("exec -T worker coordq enqueue echo text=hi --wait")
    expect(answer, "hi", "The first task")
    refusal = project.compose("exec -T redis sh -c 'redis-cli ping || true'")
    expect(refusal.partition(" ")[0], "NOAUTH", "Redis without its password")
    status, _ = project.get("dashboard", 8075, "/")
    expect(status, 403, "The dashboard without a token")
    for container in project.compose("ps --quiet").split():
        options = project.inspect(container)["HostConfig"]["LogConfig"]["Config"]
        expect(set(options), {"max-size", "max-file"}, f"The log options of {container}")

    def healthy_targets() -> int:
        _, body = project.get("prometheus", 9090, "/api/v1/targets")
        return body.count(b'"health":"up"')

    wait_for(lambda: healthy_targets() == 4, "Prometheus to reach workers and supervisors")


def check_large_result(project: ComposeProject) -> None:
    """Another container can read a result of 2 MB."""
    task_id = project.enqueue("repeat text=ab times=1000000")
    expect(project.result(task_id), "ab" * 1_000_000, "The large result")


def check_kills(project: ComposeProject) -> None:
    """The others take over from a busy worker and a leader that are killed."""
    task_ids = [project.enqueue("hold gate=killed") for _ in range(4)]
    worker = project.container_at("killed")
    leader = wait_for(project.leader, "a leader")

    project.docker(f"kill {worker} {leader}")
    project.open_gate("killed")

    survivor = project.inspect(project.compose("ps --quiet worker"))["Config"]["Hostname"]
    for task_id in task_ids:
        expect(project.result(task_id), survivor, f"The worker that finished {task_id}")
    wait_for(lambda: project.leader() not in {"", leader}, "another leader")
    project.up()


def check_hung_child(project: ComposeProject) -> None:
    """A child whose event loop is blocked is replaced, and its task runs again."""
    task_id = project.enqueue("hang gate=hung")
    worker = project.container_at("hung")
    project.open_gate("hung")

    expect(project.result(task_id), "recovered", "The task that hung")
    wait_for_health(project, worker)
    expect(project.inspect(worker)["RestartCount"], 0, "Restarts of the whole worker")


def check_hung_containers(project: ComposeProject) -> None:
    """A worker and a leader that no longer answer are restarted."""
    task_id = project.enqueue("hold gate=frozen")
    containers = (project.container_at("frozen"), wait_for(project.leader, "a leader"))

    for container in containers:
        project.docker(f"exec {container} sh -c 'kill -STOP $(cat /tmp/coordq.pid)'")

    wait_for(lambda: all(project.inspect(one)["RestartCount"] for one in containers), "restarts")
    expect(project.compose("logs").count("killing coordq"), 2, "Log lines that say why")
    project.open_gate("frozen")
    project.result(task_id)
    for container in containers:
        wait_for_health(project, container)


def wait_for_health(project: ComposeProject, container: str) -> None:
    """Waits until the health check of a container passes."""
    wait_for(
        lambda: project.inspect(container)["State"]["Health"]["Status"] == "healthy",
        f"{container} to be healthy",
    )


def check_restart(project: ComposeProject) -> None:
    """Results and unfinished tasks survive `down`, and `up` with another password."""
    project.compose("stop worker")
    for container in project.compose("ps --all --quiet worker").split():
        expect(project.inspect(container)["State"]["ExitCode"], 0, "A worker's exit code")
    ready = project.enqueue("repeat text=ready")
    delayed = project.enqueue("repeat text=later --delay 1d")

    project.compose("down")
    project.environment["REDIS_PASSWORD"] = secrets.token_hex(16)
    project.up()

    for task_id in project.results:
        project.result(task_id)
    expect(project.result(ready), "ready", "The task that was ready")
    expect(project.coordq(f"show {delayed}")["state"], "scheduled", "The delayed task")


def check_etcd(project: ComposeProject) -> None:
    """The fleet has a leader with etcd, and again after the steps for going back."""
    project.environment["COORDQ_CONSENSUS"] = "etcd://etcd-1,etcd-2,etcd-3"
    project.up("--profile consensus")
    wait_for(lambda: project.coordq("fleet status")["consensus"], "an election in etcd")

    project.compose("stop supervisor")
    project.compose("exec -T worker coordq fleet lease-mode --yes")
    project.compose("--profile consensus down")
    del project.environment["COORDQ_CONSENSUS"]
    project.up()

    expect(project.coordq("fleet status")["consensus"], None, "The consensus store")


def check_image(project: ComposeProject) -> None:
    """Our image has the pinned versions, keeps them when a task changes, and suits any uid."""
    frozen = project.docker(f"run --rm --entrypoint pip {project.image} freeze --exclude coordq")
    pinned = (ROOT / "constraints.txt").read_text()
    expect(versions(frozen) - versions(pinned), set(), "Versions that are not in constraints.txt")
    try_dockerfile(project, ".")


def versions(requirements: str) -> set[str]:
    """Returns the lines of a list of requirements, with one spelling of each name."""
    return set(requirements.lower().replace("_", "-").splitlines())


def check_guide(project: ComposeProject) -> None:
    """The guide's image keeps its dependencies when a task changes, and suits any uid."""
    shutil.copytree(GUIDE, project.folder / "shop")
    (project.folder / "shop/workers").mkdir()
    shutil.copy(ROOT / "scripts/checks/compose_tasks.py", project.folder / "shop/workers/trial.py")
    builder = project.docker(
        f"create --user 0 --entrypoint pip {project.image} wheel --no-deps --wheel-dir /wheels /src"
    )
    try:
        project.docker(f"start --attach {builder}")
        project.docker(f"cp {builder}:/wheels shop/wheels")
    finally:
        project.docker(f"rm --force {builder}")
    try_dockerfile(project, "shop")


def try_dockerfile(project: ComposeProject, folder: str) -> None:
    """Builds an image before and after a task is edited, and runs the edited task."""
    before = f"{project.name}-before"
    after = f"{project.name}-after"
    tasks = project.folder / folder / "workers/trial.py"
    project.docker(f"build --tag {before} {folder}")
    try:
        # The random word keeps an earlier run's cache from answering for the second build.
        word = secrets.token_hex(4)
        tasks.write_text(tasks.read_text().replace("return text", f'return "{word}" + text'))
        tasks.chmod(0o600)  # as with a strict umask
        project.docker(f"build --tag {after} {folder}")

        expect(installed_at(project, after), installed_at(project, before), "The time of install")
        for user in OTHER_USERS:
            expect(run_task_as(project, after, user), word + "a" * 2_000_000, f"A task as {user}")
    finally:
        project.docker(f"image rm --force {before} {after}")


def installed_at(project: ComposeProject, image: str) -> str:
    """Returns when pip wrote the files of a dependency into an image."""
    program = "import os, click; print(os.path.getmtime(click.__file__))"
    return project.docker(f"run --rm --entrypoint python {image} -c '{program}'")


def run_task_as(project: ComposeProject, image: str, user: str) -> Any:
    """Returns a large result from a lone worker, whose embedded Redis needs a home folder."""
    restricted = "--cap-drop ALL --security-opt no-new-privileges"
    blobs = "--volume /blobs --env COORDQ_BLOB_URL=/blobs"
    worker = project.docker(f"run --detach --init --user {user} {restricted} {blobs} {image}")
    try:
        coordq = f"exec {worker} coordq --json"
        task = json.loads(project.docker(f"{coordq} enqueue repeat text=a times=2000000"))
        answer = project.docker(f"{coordq} result {task['id']} --timeout {WAIT_S}s")
        return json.loads(answer)["result"]
    except ComposeCheckFailed:
        subprocess.run(["docker", "logs", "--tail", "40", worker], check=False)
        raise
    finally:
        project.docker(f"rm --force --volumes {worker}")


CHECKS: Final = (
    check_start,
    check_large_result,
    check_kills,
    check_hung_child,
    check_hung_containers,
    check_restart,
    check_etcd,
    check_image,
    check_guide,
)


def run_checks(project: ComposeProject) -> None:
    """Runs the checks up to the first failure, since each continues where the last one ended."""
    project.docker("info")
    project.copy_checkout()
    try:
        for check in CHECKS:
            print(check.__doc__, flush=True)
            began = time.monotonic()
            check(project)
            print(f"    passed in {time.monotonic() - began:.0f} s", flush=True)
    except Exception:
        print(project.compose("--profile consensus logs --tail 40"), flush=True)
        raise
    finally:
        project.compose("--profile consensus down --volumes --rmi local --timeout 0")


def main() -> None:
    """Exits with 1 if a check fails."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    if shutil.which("docker") is None:
        sys.exit("There is no docker on PATH. Install Docker with its Compose plugin.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that it also cleans up
    with tempfile.TemporaryDirectory(prefix="coordq-compose-") as folder:
        try:
            run_checks(ComposeProject(Path(folder)))
        except (ComposeCheckFailed, subprocess.TimeoutExpired) as error:
            sys.exit(f"FAILED: {error}")
    print("All checks passed.")


if __name__ == "__main__":
    main()
