"""A real Postgres with pgvector in a temporary folder, for tests and benchmarks.

Postgres refuses to run as root, so root runs it as `nobody`. If that user cannot read the
installation, as in a checkout below root's home, it gets a copy; no permission is widened.
"""

from __future__ import annotations

import os
import pwd
import re
import shutil
import signal
import subprocess
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

INSTALLED = Path(__file__).resolve().parents[3] / ".venv" / "postgres"
MISSING = "there is no Postgres with pgvector; scripts/install/postgres installs one"
_ENVIRONMENT = {"PATH": os.defpath, "LC_ALL": "C", "TZ": "GMT"}


def find_postgres() -> Path | None:
    """The folder with the programs of a Postgres that has pgvector."""
    for program in (INSTALLED / "bin" / "pg_config", "pg_config"):
        with suppress(OSError, subprocess.CalledProcessError):
            printed = subprocess.check_output([program, "--bindir", "--sharedir"], text=True)
            programs, shared = map(Path, printed.splitlines())
            if (shared / "extension" / "vector.control").exists():
                return programs
    return None


class PostgresServer:
    """Runs within a `with` block, and listens only on a socket in its private folder.

    Without `fsync` it does not wait for the disk, which makes tests faster.
    """

    def __init__(self, programs: Path, *, fsync: bool = False) -> None:
        self._programs = programs
        self._fsync = "on" if fsync else "off"
        # TMPDIR may be private to root, or too long for a socket.
        self._folder = Path(tempfile.mkdtemp(prefix="coordq-postgres-", dir="/tmp"))
        self._options: dict[str, Any] = {"cwd": self._folder, "env": _ENVIRONMENT}
        self._process: subprocess.Popen[bytes] | None = None
        self.url = f"postgres://coordq@/postgres?host={self._folder}"

    def __enter__(self) -> Self:
        try:
            if os.geteuid() == 0:
                self._use_nobody()
            self._run("initdb", "-D", "data", "-U", "coordq", "-A", "trust", "-E", "UTF8", "-N")
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.crash()
        shutil.rmtree(self._folder, ignore_errors=True)

    def start(self) -> None:
        """Starts the server, and waits until it accepts connections."""
        log = self._folder / "log"
        command = [str(self._programs / "postgres"), "-D", "data", "-h", ""]
        command += ["-c", f"fsync={self._fsync}"]
        command += ["-k", str(self._folder), "-c", "dynamic_shared_memory_type=mmap"]
        with log.open("wb") as output:
            self._process = subprocess.Popen(command, stderr=output, **self._options)
        deadline = time.monotonic() + 60
        while "ready to accept connections" not in log.read_text():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"Postgres did not start:\n{log.read_text()}")
            time.sleep(0.02)

    def crash(self) -> None:
        """Ends all its processes at once; the next start recovers from the log."""
        if self._process is not None:
            self._process.send_signal(signal.SIGQUIT)
            self._process.wait()

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False, **self._options)
        if done.returncode:
            raise RuntimeError(f"{program} failed:\n{done.stderr}")

    def _use_nobody(self) -> None:
        nobody = pwd.getpwnam("nobody")
        os.chown(self._folder, nobody.pw_uid, nobody.pw_gid)
        self._options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
        try:
            self._run("postgres", "--version")
        except PermissionError, RuntimeError:
            copy = self._folder / "installation"
            unused = shutil.ignore_patterns("include", "man", "doc", "terminfo", "*.a")
            shutil.copytree(self._programs.parent, copy, symlinks=True, ignore=unused)
            for path in (copy, *copy.rglob("*")):
                os.lchown(path, nobody.pw_uid, nobody.pw_gid)
            for name in ("initdb", "postgres"):
                _relocate(copy / "bin" / name, bytes(self._programs.parent), bytes(copy))
            self._programs = copy / "bin"


def _relocate(program: Path, old: bytes, new: bytes) -> None:
    """Replaces the prefix in a program's strings, as conda does, which pads them with NUL."""

    def replace(match: re.Match[bytes]) -> bytes:
        text = match[1].replace(old, new)
        return text.ljust(len(match[0]), b"\0") if len(text) < len(match[0]) else match[0]

    program.write_bytes(re.sub(rb"(%b[^\0]*)\0+" % re.escape(old), replace, program.read_bytes()))
