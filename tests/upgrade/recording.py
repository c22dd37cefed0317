"""Records the data that this version leaves behind.

Run it for each release:

    .venv/bin/python -m tests.upgrade.recording

A recording is a zip file with the ids of the work, its blobs, and the commands that rebuild the
data in Redis. Unlike a dump, commands can be loaded into any version of Redis or Valkey.
Recordings stay for good, since every later release has to finish their work.
"""

from __future__ import annotations

import io
import json
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import redis

import coordq
from tests.servers import Server
from tests.upgrade.releases import FOLDER
from tests.upgrade.versions import PRESENT, Deployment
from tests.waiting import wait_until

RECORDINGS: Final = sorted(FOLDER.glob("*[0-9].zip"))
COMMANDS: Final = "commands.jsonl"
RECORDED_AT: Final = "recorded_at"
SETTINGS: Final = {"appendonly": "yes", "aof-use-rdb-preamble": "no"}
"""Of the server. The consensus store needs the first, and the second makes it write commands."""
PAUSE_S: Final = 60
"""How old a recording seems when it is loaded. Leases and heartbeats have expired by then."""
_TIME: Final = re.compile(r"(?<![0-9a-v])(?P<seconds>\d{10})(?P<fraction>\d{3}|\d{6})(?![0-9a-v])")
"""Milliseconds or microseconds since 1970, unless the digits are part of an id."""
_NEAR_S: Final = 60 * 86_400
"""A number that is further than this from the time of the recording is no time."""


def load(recording: Path, deployment: Deployment) -> None:
    """Puts the data of a recording into the Redis and the folder of a deployment.

    All times in it are moved to the present. Otherwise its results would expire as the years pass.
    """
    shutil.unpack_archive(recording, deployment.home)
    recorded_s = int((deployment.home / RECORDED_AT).read_text())
    shift_s = int(time.time()) - PAUSE_S - recorded_s

    def moved(found: re.Match[str]) -> str:
        seconds = int(found["seconds"])
        is_time = abs(seconds - recorded_s) < _NEAR_S
        return f"{seconds + shift_s}{found['fraction']}" if is_time else found[0]

    def with_moved_times(word: str) -> bytes:
        is_binary = "\0" in word  # it may have a checksum, as the changes of a plan do
        return (word if is_binary else _TIME.sub(moved, word)).encode("latin-1")

    with redis.Redis(port=deployment.server.port) as connection:
        pipeline = connection.pipeline(transaction=False)
        for line in (deployment.home / COMMANDS).read_text().splitlines():
            pipeline.execute_command(*map(with_moved_times, json.loads(line)))
        pipeline.execute()


def record(recording: Path) -> Path:
    """Begins the application's work, and stores what is left when its worker has been killed.

    Returns the path that it was given.
    """
    with tempfile.TemporaryDirectory() as folder, Server(**SETTINGS) as server:
        home = Path(folder, "home")
        with Deployment(server, home) as deployment:
            deployment.begin(PRESENT)
        with coordq.connect(server.url) as client:
            missing = {state for state in coordq.TaskState if not client.tasks.list(state=state)}
        assert not missing, f"no task is in the states {missing}"

        data = _append_only_file(server)
        for private in (folder, str(PRESENT), sys.base_prefix):
            data = data.replace(private.encode(), b"_" * len(private))  # sizes must stay the same
        lines = [json.dumps(command) for command in _parse(data)]

        kept = Path(folder, "kept")
        shutil.copytree(home / "blobs", kept / "blobs")
        shutil.copy(home / "begun.json", kept)
        (kept / COMMANDS).write_text("\n".join(lines) + "\n")
        (kept / RECORDED_AT).write_text(str(int(time.time())))
        shutil.make_archive(str(recording.with_suffix("")), "zip", kept)
    return recording


def _append_only_file(server: Server) -> bytes:
    """Lets the server write the shortest list of commands that gives its data."""
    with redis.Redis(port=server.port, decode_responses=True) as connection:
        connection.bgrewriteaof()
        wait_until(lambda: not connection.info("persistence")["aof_rewrite_in_progress"])
        (file,) = Path(connection.config_get("dir")["dir"]).rglob("*.base.aof")
    return file.read_bytes()


def _parse(data: bytes) -> Iterator[list[str]]:
    """Yields the commands in a text of Redis's protocol. Each character stands for one byte."""
    stream = io.BytesIO(data)
    while header := stream.readline():
        command = []
        for _ in range(int(header.removeprefix(b"*"))):
            length = int(stream.readline().removeprefix(b"$"))
            command.append(stream.read(length).decode("latin-1"))
            stream.readline()
        yield command


if __name__ == "__main__":
    record(FOLDER / f"{coordq.__version__}.zip")
