"""Prevents writes to Redis while `coordq check-replay` runs handlers.

Every request goes through `wire.pack`, which calls `read_only` during a dry run. That function
rejects write commands, and prepends Lua code to each script that makes `redis.call` reject writes
too. A script therefore fails at its first write, and no list of writing scripts has to be
maintained.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from coordq.engine.acl import READS
from coordq.errors import Refused

REFUSAL: Final = "DRYRUN"
"""The marker in the error message of a script that tried to write during a dry run."""
_CONNECTING: Final = "auth client cluster hello ping role select sentinel"
_OTHER_READS: Final = "info memory pubsub scan wait xread"
_ALLOWED: Final = frozenset(
    name.partition("|")[0].upper() for name in f"{READS} {_CONNECTING} {_OTHER_READS}".split()
)
_GUARD: Final = f"""\
local redis = (function(real)
  local allowed = ' {" ".join(sorted(_ALLOWED))} '
  local function is_allowed(command)
    return string.find(allowed, ' ' .. string.upper(command) .. ' ', 1, true)
  end
  local guarded = setmetatable({{}}, {{ __index = real }})
  function guarded.call(command, ...)
    if not is_allowed(command) then error('{REFUSAL}') end
    return real.call(command, ...)
  end
  function guarded.pcall(command, ...)
    if not is_allowed(command) then return {{ err = '{REFUSAL}' }} end
    return real.pcall(command, ...)
  end
  return guarded
end)(redis)
"""
_NO_SUCH_SCRIPT: Final = "0" * 40


class DryRun:
    """Records the writes that code attempted during a dry run.

    Args:
        has_redis: Whether reads are allowed. If False, every request is rejected.
    """

    def __init__(self, *, has_redis: bool = True) -> None:
        self.has_redis = has_redis
        self.skipped_tasks: set[str] = set()
        """The IDs of the tasks that the dry run pretended to enqueue."""

    def note_refusal(self, operation: str) -> None:
        """A hook that is called for each rejected operation, even if the error is later caught."""


_in_context: Final[ContextVar[DryRun | None]] = ContextVar("coordq_dry_run", default=None)
_in_process: Final[list[DryRun]] = []
_guarded_shas: Final[dict[str, str]] = {}
"""Maps each script's SHA to the SHA of its dry-run version, which rejects writes."""


def current() -> DryRun | None:
    """Returns the dry run that the caller is a part of, if any."""
    return _in_context.get() or (_in_process[-1] if _in_process else None)


@contextmanager
def in_context(run: DryRun) -> Iterator[None]:
    """Applies a dry run to the block, and to asyncio tasks and threads that copy its context."""
    with _in_context.set(run):
        yield


@contextmanager
def in_process() -> Iterator[None]:
    """Applies a dry run to all threads during the block."""
    _in_process.append(DryRun())
    try:
        yield
    finally:
        _in_process.pop()


def refusal(operation: str) -> Refused:
    """Returns the error for an operation that a dry run does not allow."""
    if run := current():
        run.note_refusal(operation)
    return Refused(
        f"{operation} is not possible while a replay is checked, since the check must not change "
        "anything. Make the call inside ctx.step.",
        code="dry-run",
    )


def refuse(operation: str) -> None:
    """Raises Refused during a dry run.

    A dry run automatically rejects only writes to Redis. Call this before any other side effect,
    such as a write to etcd.
    """
    if current():
        raise refusal(operation)


def read_only(run: DryRun, command: tuple[Any, ...]) -> tuple[Any, ...]:
    """Returns a form of a command that cannot write. Raises Refused if there is none."""
    name = _as_text(command[0]).upper()
    if not run.has_redis:
        raise refusal("A request to Redis")
    if name == "EVALSHA":
        # Run the script's read-only version instead. If there is none yet, send an invalid SHA.
        # Redis then answers NOSCRIPT, and the caller retries with EVAL, which is handled below.
        sha = _guarded_shas.get(_as_text(command[1]), _NO_SUCH_SCRIPT)
        return name, sha, *command[2:]
    if name == "EVAL":
        source = _as_text(command[1])
        _guarded_shas[_sha(source)] = _sha(_GUARD + source)
        return name, _GUARD + source, *command[2:]
    if name not in _ALLOWED:
        raise refusal(f"A write to Redis ({name})")
    return command


def _as_text(word: str | bytes) -> str:
    return word.decode() if isinstance(word, bytes) else word


def _sha(source: str) -> str:
    return hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
