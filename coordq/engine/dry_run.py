"""Keeps code from writing to Redis, for a check that runs handlers but must change nothing.

Every request passes `wire.pack`, and during a dry run also `read_only`. That refuses the commands
which write, and gives each script a `redis` that refuses them too. So no list of scripts has to be
kept true, and a script fails at its first write, as it does for a user with the role `reader`.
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
"""Is in the error of a script that has tried to write."""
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
    """What some code has tried to change.

    Args:
        has_redis: Whether the code may read. Otherwise each request is refused.
    """

    def __init__(self, *, has_redis: bool = True) -> None:
        self.has_redis = has_redis
        self.skipped_tasks: set[str] = set()
        """The ids of the tasks that seemed to be enqueued."""

    def note_refusal(self, operation: str) -> None:
        """Is told of each refusal, since the code may catch its error."""


_in_context: Final[ContextVar[DryRun | None]] = ContextVar("coordq_dry_run", default=None)
_in_process: Final[list[DryRun]] = []
_guarded_shas: Final[dict[str, str]] = {}
"""By the SHA of a script, that of the script with the guard."""


def current() -> DryRun | None:
    """Returns the dry run that the caller is a part of, if any."""
    return _in_context.get() or (_in_process[-1] if _in_process else None)


@contextmanager
def in_context(run: DryRun) -> Iterator[None]:
    """Applies a dry run to the block, and to the tasks and threads that copy its context."""
    token = _in_context.set(run)
    try:
        yield
    finally:
        _in_context.reset(token)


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
    """Raises Refused during a dry run, for an effect that `read_only` would not see."""
    if current():
        raise refusal(operation)


def read_only(run: DryRun, command: tuple[Any, ...]) -> tuple[Any, ...]:
    """Returns a form of a command that cannot write. Raises Refused if there is none."""
    name = _as_text(command[0]).upper()
    if not run.has_redis:
        raise refusal("A request to Redis")
    if name == "EVALSHA":
        # The answer NOSCRIPT makes the caller send the source.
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
