"""Runs commands from an allow-list, and writes their output to the log of the task.

    COORDQ_SHELL_ALLOW="git log --oneline -n *,uname -a" coordq worker coordq.workers.shell
    coordq enqueue shell command='["git", "log", "--oneline", "-n", "3"]' --wait

The entries of the allow-list are separated by commas; by default nothing is allowed. An entry is a
whole command, compared word by word, because a single extra argument can make most programs write
arbitrary files or run other programs. After the name of the program, two words have a special
meaning:

    *     one argument of letters, digits and `_./+-` that does not start with `-` or `+`: a name,
          a number or any path, but no option and no NAME=value
    **    as the last word: any arguments. `git log **` and `make **` allow everything

Commands do not run in a shell, so `*`, `|` and `;` in them have no effect.

A command runs in the worker's working directory, unless the task passes `cwd`. That must be a
folder listed in COORDQ_SHELL_FOLDERS, or a subfolder, because a folder's files decide what `make`
or `git` runs.

A command inherits only the environment variables PATH, HOME, USER, LOGNAME, TMPDIR, TZ, LANG,
LC_ALL, LC_CTYPE, COORDQ_TENANT, and the variables named in COORDQ_SHELL_ENV. This is not a sandbox:
the command runs as the worker's user, so allowing `cat *` exposes every file that the worker can
read, including its environment in /proc.

For another list, or several tasks with different lists, write a file next to this one:

    from .shell import shell_agent
    agent = shell_agent(["make test", "make lint"], name="build")

A command runs in its own process group, without a terminal. When the task is cancelled or times
out, or its worker shuts down, the group gets SIGTERM and, five seconds later, SIGKILL. If the
worker itself is killed by SIGKILL, the command runs to its end. A failed command is not retried
unless the producer sets `max_attempts`, because it may be harmful to run a command twice.
"""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import signal
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from coordq import Agent, Context, Reject

GRACE_S: Final = 5.0
"""Time between SIGTERM and SIGKILL."""

LINGER_S: Final = 1.0
"""Seconds to wait for more output if the command has exited but its child processes have not."""

LINE_MAX: Final = 2_000
"""The maximum length of a line; the rest is dropped."""

LOGGED_MAX: Final = 2_000
"""The maximum number of lines that are logged."""

TAIL_LINES: Final = 40
"""How many of the last lines are part of the result."""

INHERITED: Final = ("PATH", "HOME", "USER", "LOGNAME", "TMPDIR", "TZ", "LANG", "LC_ALL", "LC_CTYPE")
"""The environment variables that every command inherits. Others might contain secrets."""

_PLAIN_ARGUMENT: Final = re.compile(r"[\w./][\w./+-]*")


class CommandFailed(Exception):
    """The exit code of the command is not 0. The message contains the end of its output."""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a successful command."""

    exit_code: int
    seconds: float
    lines: int
    """The number of lines of the command's output."""
    tail: str
    """The last lines of the command's output."""


class AllowList:
    """A list of allowed commands, such as "uname -a" or "git log -n *"."""

    def __init__(self, entries: Iterable[str]) -> None:
        self.entries = tuple(words for entry in entries if (words := tuple(shlex.split(entry))))

    def check(self, command: Sequence[str]) -> None:
        """Raise Reject for a command that is invalid or not on the list."""
        if not command or not command[0]:
            raise Reject("the command is empty: give a list such as ['uname', '-a']")
        if any("\0" in word for word in command):
            raise Reject("the command contains a NUL byte")
        if not any(_matches(entry, command) for entry in self.entries):
            known = any(entry[0] == command[0] for entry in self.entries)
            where = "with these arguments" if known else "here"
            raise Reject(f"{command[0][:200]!r} is not allowed {where}: {self}")

    def __str__(self) -> str:
        listed = ", ".join(map(shlex.join, self.entries))
        return f"the allowed commands are {listed}" if listed else "COORDQ_SHELL_ALLOW is empty"


def _matches(entry: Sequence[str], command: Sequence[str]) -> bool:
    if entry[0] != command[0]:
        return False
    patterns = entry[1:]
    arguments = command[1:]
    if patterns and patterns[-1] == "**":
        patterns = patterns[:-1]
        arguments = arguments[: len(patterns)]
    return len(patterns) == len(arguments) and all(
        _PLAIN_ARGUMENT.fullmatch(argument) if pattern == "*" else argument == pattern
        for pattern, argument in zip(patterns, arguments, strict=True)
    )


def _allowed_folder(cwd: str, folders: Sequence[Path]) -> str:
    """Returns the real path of `cwd`. Raises Reject unless it is in or below one of `folders`."""
    with suppress(ValueError):  # `cwd` may not be a valid path.
        real = Path(os.path.realpath(cwd))
        if any(map(real.is_relative_to, folders)):
            return str(real)
    raise Reject(f"the folder {cwd[:200]!r} is not allowed here: add it to COORDQ_SHELL_FOLDERS")


def _listed(configured: Iterable[str] | None, setting: str) -> list[str]:
    entries = os.environ.get(setting, "").split(",") if configured is None else configured
    # Reject a single string, because each of its characters, including "/", would become an entry
    # of the allow list.
    if isinstance(entries, str):
        raise TypeError(f"give a list, such as [{entries!r}]")
    return list(filter(None, map(str.strip, entries)))


def shell_agent(
    allow: Iterable[str] | None = None,
    *,
    name: str = "shell",
    folders: Iterable[str] | None = None,
    pass_env: Iterable[str] | None = None,
) -> Agent:
    """Create an agent with one task that runs the commands in `allow`.

    Args:
        allow: The allowed commands. By default, COORDQ_SHELL_ALLOW.
        name: The name of the agent and of its task.
        folders: The folders that a task may use as its `cwd`, including their subfolders. By
            default, COORDQ_SHELL_FOLDERS.
        pass_env: Extra environment variables that commands inherit. By default, COORDQ_SHELL_ENV.
    """
    allow_list = AllowList(_listed(allow, "COORDQ_SHELL_ALLOW"))
    roots = [Path(folder).resolve() for folder in _listed(folders, "COORDQ_SHELL_FOLDERS")]
    variables = _listed(pass_env, "COORDQ_SHELL_ENV")
    agent = Agent(name, role="shell", capabilities={"shell"})

    @agent.task(name=name, timeout=600, max_attempts=1)
    async def shell(ctx: Context, command: list[str], cwd: str | None = None) -> CommandResult:
        """Run a command, given as a list, in the folder `cwd`, and log its output.

        Raises CommandFailed if its exit code is not 0, and Reject if the command or the folder is
        not allowed or does not exist.
        """
        allow_list.check(command)
        folder = None if cwd is None else _allowed_folder(cwd, roots)
        return await run(ctx, command, folder, pass_env=variables)

    return agent


async def run(
    ctx: Context, command: Sequence[str], cwd: str | None = None, *, pass_env: Iterable[str] = ()
) -> CommandResult:
    """Run a command and wait for its end. Raises CommandFailed if its exit code is not 0."""
    output = _Output(ctx)
    start = time.monotonic()
    transport = await _start(command, cwd, output, pass_env)
    try:
        await output.exited.wait()
        with suppress(TimeoutError):
            await asyncio.wait_for(output.ended.wait(), LINGER_S)
    finally:
        await _end_group(transport.get_pid())
        with suppress(TimeoutError):
            await asyncio.wait_for(output.exited.wait(), GRACE_S)
        transport.close()
    code = transport.get_returncode()
    if code != 0:
        raise CommandFailed(
            f"{shlex.join(command)[:200]} {_describe_exit(code)}{output.last_lines()}"
        )
    return CommandResult(code, round(time.monotonic() - start, 3), output.lines, output.tail())


async def _start(
    command: Sequence[str], cwd: str | None, output: _Output, pass_env: Iterable[str]
) -> asyncio.SubprocessTransport:
    """Start a command in its own process group."""
    if cwd is not None and not Path(cwd).is_dir():  # noqa: ASYNC240  a stat is not worth a thread
        raise Reject(f"there is no folder {cwd!r} to run in")
    try:
        transport, _ = await asyncio.get_running_loop().subprocess_exec(
            lambda: output,
            _program(command[0]),
            *command[1:],
            cwd=cwd,
            env=_environment(pass_env),
            stdin=asyncio.subprocess.DEVNULL,
            start_new_session=True,
        )
    except (FileNotFoundError, PermissionError) as error:
        raise Reject(f"{command[0]!r} cannot be started: {error.strerror}") from error
    return transport


def _program(name: str) -> str:
    """Returns the absolute path of a program. Raises Reject if there is no such program.

    With a relative path such as `./build`, the task's `cwd` could select a different program.
    """
    path = shutil.which(name)
    if path is None:
        raise Reject(f"{name!r} cannot be started: there is no such executable file")
    return str(Path(path).absolute())


def _environment(pass_env: Iterable[str] = ()) -> dict[str, str]:
    return {name: os.environ[name] for name in (*INHERITED, *pass_env) if name in os.environ}


async def _end_group(leader: int) -> None:
    """End the remaining processes of a group by SIGTERM, and later by SIGKILL."""
    if not _signal_group(leader, signal.SIGTERM):
        return
    deadline = time.monotonic() + GRACE_S
    try:
        # Poll, because the OS sends no notification when a group's last process exits.
        while time.monotonic() < deadline and _signal_group(leader, 0):  # noqa: ASYNC110
            await asyncio.sleep(0.02)
    finally:
        _signal_group(leader, signal.SIGKILL)


def _signal_group(leader: int, number: int) -> bool:
    """Send a signal to a process group. Returns False if it has no processes."""
    try:
        os.killpg(leader, number)
    except ProcessLookupError, PermissionError:
        return False
    return True


def _describe_exit(code: int | None) -> str:
    if code is None or code >= 0:
        return f"ended with exit code {code}"
    try:
        return f"was ended by {signal.Signals(-code).name}"
    except ValueError:
        return f"was ended by signal {-code}"


class _Output(asyncio.SubprocessProtocol):
    """Reads a command's output, logging the first lines and keeping the last lines.

    This uses asyncio's protocol API to learn when the command exits. `Process.wait` would also wait
    for any of the command's child processes that keep its pipes open.
    """

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.lines = 0
        self.exited = asyncio.Event()
        self.ended = asyncio.Event()
        self._partial_lines = {1: b"", 2: b""}
        self._tail: deque[str] = deque(maxlen=TAIL_LINES)

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        """Handle data from stdout (1) or stderr (2)."""
        *whole, rest = (self._partial_lines[fd] + data).split(b"\n")
        for line in whole:
            self._line(line, fd)
        # Truncate, so that a line that never ends cannot fill the memory.
        self._partial_lines[fd] = rest[: 4 * LINE_MAX]

    def pipe_connection_lost(self, fd: int, _error: Exception | None) -> None:
        """Handle the last line of a pipe, which may have no newline."""
        if rest := self._partial_lines.pop(fd, b""):
            self._line(rest, fd)
        if not self._partial_lines:
            self.ended.set()

    def process_exited(self) -> None:
        """Handle the end of the command; more output may follow."""
        self.exited.set()

    def _line(self, raw: bytes, fd: int) -> None:
        line = raw.decode(errors="replace").rstrip("\r")[:LINE_MAX]
        self.lines += 1
        self._tail.append(line)
        if self.lines <= LOGGED_MAX:
            self.ctx.log(line if fd == 1 else f"err: {line}")
        elif self.lines == LOGGED_MAX + 1:
            self.ctx.log(f"... more than {LOGGED_MAX} lines; the rest is not logged")

    def tail(self) -> str:
        """Returns the last lines of stdout and stderr."""
        return "\n".join(self._tail)

    def last_lines(self) -> str:
        """Returns the last three lines for an error message."""
        lines = [line for line in self._tail if line.strip()][-3:]
        return ": " + " | ".join(line[:300] for line in lines) if lines else ""


agent = shell_agent()
