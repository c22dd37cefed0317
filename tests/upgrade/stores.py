"""Records what a release stores outside Redis, with archivist.py.

Run it for each release, without an argument for the checkout or with a version from releases.py:

    micromamba create -y -p /tmp/redis-7.0 -c conda-forge redis-server=7.0
    export COORDQ_REDIS_BINARY=/tmp/redis-7.0/bin/redis-server
    PYTHONPATH=scripts .venv/bin/python -m tests.upgrade.stores

The zip file has an embedded server's folder with its blobs and its SQLite cold store, a dump of a
Postgres cold store, and exported journals and memories. The oldest supported Redis has to write
the folder, since no Redis opens that of a newer one.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final

import coordq
from benchmarks.state.postgres_server import MISSING, PostgresServer, find_postgres
from coordq.engine.embedded.redis_binary import OLDEST, find_binary
from tests.upgrade.releases import FOLDER
from tests.upgrade.versions import PRESENT, WorkWentWrong, check_out
from tests.waiting import wait_until

EMBEDDED: Final = "embedded"
DUMP: Final = "postgres.sql"
_NO_HOST_NAME: Final = 'import socket\nsocket.gethostname = lambda: "recorder"\n'
_NOT_PORTABLE: Final = re.compile(r"^(?:--|\\|SET transaction_timeout).*\n", re.MULTILINE)
"""In a dump: comments, commands of psql, and a setting that Postgres 16 lacks."""


def run_archivist(version: Path, home: Path, phase: str, postgres_url: str = "") -> None:
    """Writes or reads the data in a folder. The memory in Postgres has a namespace of its own."""
    shutil.copy(Path(__file__).with_name("archivist.py"), home)
    (home / "sitecustomize.py").write_text(_NO_HOST_NAME)
    variables = {
        "PHASE": phase,
        "PYTHONPATH": os.pathsep.join([str(version), str(home)]),
        "COORDQ_URL": f"embedded://{home / EMBEDDED}",
        "COORDQ_NAMESPACE": "postgres" if postgres_url else "main",
        "COORDQ_MEMORY_STORE": postgres_url,
        "COORDQ_MEMORY_EMBEDDER": "none",
    }
    kinds = ["memory"] if postgres_url else ["tasks", "memory"]
    done = subprocess.run(
        [sys.executable, "archivist.py", *kinds],
        cwd=home,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    wait_until(lambda: not any((home / EMBEDDED).glob("*.lock")), what="the server to stop")
    if done.returncode:
        raise WorkWentWrong(done.stdout + done.stderr)


def record(version: Path, recording: Path) -> Path:
    """Stores what a version writes, and returns the path that it was given."""
    programs = find_postgres()
    assert programs, MISSING
    with tempfile.TemporaryDirectory() as folder, PostgresServer(programs) as postgres:
        home, kept = Path(folder, "home"), Path(folder, "kept")
        home.mkdir()
        run_archivist(version, home, "write")
        run_archivist(version, home, "write", postgres.url)

        for name in (EMBEDDED, "exports"):
            shutil.copytree(home / name, kept / name, ignore=shutil.ignore_patterns("*.log"))
        command = [programs / "pg_dump", "--inserts", "--no-owner", postgres.url]
        dump = subprocess.check_output(command, encoding="utf-8")
        (kept / DUMP).write_text(_NOT_PORTABLE.sub("", dump), encoding="utf-8")

        socket_folder = postgres.url.partition("host=")[2]
        private = [folder, socket_folder, str(version), str(PRESENT), sys.base_prefix]
        for file in [*kept.rglob("*.aof"), *kept.rglob("*.json")]:
            data = file.read_bytes()
            for path in private:
                data = data.replace(path.encode(), b"_" * len(path))  # sizes must stay the same
            file.write_bytes(data)
        shutil.make_archive(str(recording.with_suffix("")), "zip", kept)
    return recording


def main(release: str | None = None) -> None:
    assert find_binary().version[:2] == OLDEST[:2], "set COORDQ_REDIS_BINARY to the oldest Redis"
    with tempfile.TemporaryDirectory() as folder:
        version = check_out(release, Path(folder)) if release else PRESENT
        record(version, FOLDER / f"{release or coordq.__version__}-stores.zip")


if __name__ == "__main__":
    main(*sys.argv[1:])
