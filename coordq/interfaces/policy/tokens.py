"""Callers and their permissions, and the token file in which operators define them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import KW_ONLY, dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, Literal, NamedTuple, get_args

from coordq.base.clock import now_ms
from coordq.base.file_reader import read_text
from coordq.base.names import check_name
from coordq.errors import InvalidInput, InvalidOption, InvalidSetting, Refused

MIN_TOKEN_LENGTH: Final = 16
SETTLE_MS: Final = 500
"""How long a token file must be unchanged before it is reloaded."""
TokenScope = Literal["read", "write", "approve"]

_FILE_FORMAT: Final = (
    "Write one caller on each line: a name, scopes such as read, write or write,approve, and a "
    f"token of its own with at least {MIN_TOKEN_LENGTH} characters, such as the output of "
    "`openssl rand -hex 24`. After that, you can add tenant=NAME and tasks=NAME,NAME."
)
_log: Final = logging.getLogger("coordq.access")


def permission_denied(message: str, **facts: str) -> Refused:
    """Returns the error for something that a caller may not do."""
    return Refused(message, **{"code": "permission-denied", **facts})


@dataclass(frozen=True, slots=True)
class Caller:
    """The owner of a bearer token. Every caller has the scope `read`.

    The HTTP API, the MCP and A2A servers and the dashboard apply the same rules to their callers. A
    server follows changes of its token file within a second. If a change makes a line invalid, it
    logs an error and leaves that line out.

    **Listed tasks.** A caller with `tasks` can start, read, cancel and claim only those tasks.
    Agent cards, tool answers and the OpenAPI document leave out the others. Your handlers can still
    spawn any task, and the caller still shares plans, messages and memory with the fleet.

    Such a caller cannot read, edit or claim a plan that has run for a tenant, or that has an item
    for a tenant. Once the caller has edited a plan, or has started or claimed one of its items, no
    item of that plan starts for a tenant, since the caller's item could otherwise read the tenant's
    memory. To allow it after you have checked the items, call
    `plan.register("restricted-editor").set("")`. The caller still sees the tasks that it lists,
    whichever plan has started them.

    **Shell agents.** The task of a shell agent has to be listed by its full name, as in
    `tasks=*,shell`. `coordq a2a --agent shell` also counts as naming it. Other callers cannot start
    that task, even over stdio. Nor can they start another agent's task of the same name, unless
    they require a role that the shell agent lacks. A task that no worker has declared is checked
    only by its name and the options of the call, so start a renamed shell agent once before you
    give out tokens.

    **Tenants.** Everything that a caller with a `tenant` starts belongs to that tenant, so its
    limits and weight apply. Any other task or flow gives `task-not-found`, even in `depends_on`.
    Unique keys count separately for each tenant, whether the task comes from a token or from your
    own code. All tenants share agents, topics and plans, so such a caller gets no MCP tools for
    them, and cannot claim tasks.

    **Restricted callers.** A caller with a tenant or a list of tasks can send a signal only to a
    single task. It cannot move a worker's task to another queue, or require a role or capabilities
    that no agent has. It does not find the events that the memory's rules have recorded, since they
    contain exceptions. The dashboard rejects it.

    **Memory.** A caller can use `global`, the scopes of all teams, and its own private scope, but
    not those of tenants. A caller with a tenant has `tenant:NAME` instead of `global`, and its
    teams and its private scope are inside that tenant. HTTP clients that share a token state their
    own names, so give each agent a token if its private memories matter.

    **Options and arguments.** Results are kept for a day, unless the task declares a `result_ttl`.
    If a caller without a tenant asks to replace a duplicate, it can replace only tasks that it
    enqueued in the same way. Wrong arguments and unknown names are rejected.

    Outside agents declare no tasks. So MCP accepts an undeclared name if such an agent has
    registered it, if the call requires a role or capability that is meant for an outside agent, or
    if no worker has declared any task. For a restricted caller, that agent has to be online, unless
    `tasks` has the full name. Such a caller cannot give an undeclared task a timeout or further
    attempts.

    **Plans.** An item is checked whenever a caller edits it. To send work back, the caller must
    also be allowed to use the task of each item that would be repeated. The servers make such edits
    one after another, under a lock that expires after ten seconds. Your own program's edits are not
    checked, so if it changes the task of a caller's item, it should set the options too.

    **Full queues.** A caller does not wait for room in a queue, but gets `queue-full`. Tasks that
    wait for other tasks or for a timer node count against `max_bytes` when a caller adds a task
    with `depends_on`. Requests that arrive at the same moment can exceed that limit together. A
    caller can fill a queue up to its `max_backlog` with tasks that are due next year, ask for the
    priority `critical`, or read a large result again and again. `coordq queue tenant list` shows
    whose tasks are ready or scheduled.

    **Large requests.** A request may have 2 MiB. An A2A request may have 20,000 JSON values, and
    other requests may have 100,000. The arguments of all tasks that one request checks may have
    200,000 together. A page of A2A's `ListTasks` ends early when it has reached 2 MiB.

    **Open requests.** A token may have 250 requests open on each server process, or an eighth of
    `ulimit -n` if that is less. Further requests get the status 429 with the code
    `too-many-requests`. If one backend streams for many users, raise `--max-open-requests`, or
    `max_open_requests` of `AccessRules`. The HTTP API counts streams and waits separately from
    other requests, so a caller at the limit can still cancel a task. Requests without a token share
    one limit. When they reach it, the oldest is closed, so idle requests cannot prevent a login.

    When you remove a token, take away a scope or an entry of `tasks`, or change its name or tenant,
    its open requests end. They get the status 401, or a last event `error` if the answer has begun.
    The tasks themselves continue. If your own code authenticates callers, as with `access=None` or
    a mounted dashboard, it has to limit open requests, and close them when access is revoked.

    **Errors.** Callers of A2A and the HTTP API get argument errors, and the text of
    `coordq.Reject`. Other exceptions can contain URLs with keys, so the caller gets only an error
    ID, which you can search for in the server's log. MCP does the same for a restricted caller. The
    logger `coordq.access` records each call with the caller's name, and each rejection as a
    warning. These lines contain no arguments and no tokens.

    Raises:
        InvalidInput: The tenant is not a valid name, or `tasks` is a single string.
    """

    name: str
    can_write: bool
    """The scope `write`: whether the caller may start, change and cancel work."""
    is_shared: bool = False
    """Whether several agents share the token, in which case `name` does not identify an agent."""
    _: KW_ONLY
    can_approve: bool = False
    """The scope `approve`: whether the caller may answer approval requests."""
    tenant: str | None = None
    """The tenant of the caller's tasks. The caller sees only this tenant's tasks and memory."""
    tasks: Collection[str] | None = None
    """The task names that the caller may use, with `*` as a wildcard. None allows all tasks.

    The task of an agent that runs shell commands is an exception: it is allowed only if it is
    listed by its exact name.
    """

    def __post_init__(self) -> None:
        if self.tenant is not None:
            check_name("tenant", self.tenant)
        if isinstance(self.tasks, str):
            raise InvalidOption(f"tasks={self.tasks!r}: give a list of names.", option="tasks")
        if self.tasks is not None:
            # A tuple keeps this object hashable.
            object.__setattr__(self, "tasks", tuple(self.tasks))

    @property
    def is_restricted(self) -> bool:
        """Whether the caller is limited to a tenant or to certain tasks."""
        return self.tenant is not None or not self.has_all_tasks

    @property
    def has_all_tasks(self) -> bool:
        """Whether the caller is not limited to certain tasks."""
        return self.tasks is None or "*" in self.tasks

    def has_task(self, name: str) -> bool:
        """Returns whether the caller's `tasks` allow this task name."""
        return self.tasks is None or any(fnmatchcase(name, pattern) for pattern in self.tasks)

    def has_scope(self, scope: TokenScope) -> bool:
        """Returns whether the caller has the given scope."""
        return {"read": True, "write": self.can_write, "approve": self.can_approve}[scope]

    def has_rights_of(self, earlier: Caller) -> bool:
        """Returns whether this is the same caller as `earlier`, with at least the same rights."""
        is_same = (self.name, self.tenant) == (earlier.name, earlier.tenant)
        has_scopes = self.can_write >= earlier.can_write and self.can_approve >= earlier.can_approve
        # Compare the task patterns as plain strings, so `*` does not count as including "deploy".
        # It really may not: `*` never covers the tasks of agents that run shell commands.
        tasks = {"*"} if self.tasks is None else set(self.tasks)
        earlier_tasks = {"*"} if earlier.tasks is None else set(earlier.tasks)
        return is_same and has_scopes and tasks >= earlier_tasks


LOCAL_CALLER: Final = Caller("local", can_write=True, is_shared=True, can_approve=True)
"""The caller of MCP over stdio, and of an application that is mounted without tokens."""


def read_tokens(path: Path) -> dict[str, Caller]:
    """Reads lines of `NAME SCOPES TOKEN [tenant=NAME] [tasks=NAMES]`. Returns callers by token.

    Raises:
        InvalidSetting: The file is unreadable, has no token, or has an invalid line.
    """
    callers, problems = _read_file(path)
    if problems:
        raise InvalidSetting(problems[0])
    return callers


class TokenFile(Mapping[str, Caller]):
    """Maps tokens to callers. `refresh` reloads the token file when it has changed.

    Args:
        others: Additional tokens. Entries in the file take precedence.

    Raises:
        InvalidSetting: As for `read_tokens`.
    """

    def __init__(self, path: Path, others: Mapping[str, Caller]) -> None:
        self._path = path
        self._others = others
        # Reload only regular files, because a pipe can be read only once.
        self._is_followed = path.is_file()
        self._version = _version_of(path)
        self._callers = {**others, **read_tokens(path)}
        self._problems: list[str] = []

    def refresh(self) -> Mapping[str, Caller]:
        """Reloads the file if it has changed, and returns the callers by token.

        While a valid file is unchanged, the same object is returned. An invalid line is logged and
        skipped, and the rest of the file still takes effect. So a typo does not lock out other
        callers, or prevent a token from being revoked.
        """
        if not self._is_followed:
            return self._callers
        version = _version_of(self._path)
        # Reload the token file only once it has stopped changing. A half-written line could lack
        # its `tenant=`, and so grant too much.
        is_settled = version is None or not 0 <= now_ms() - version.modified_ms < SETTLE_MS
        # `self._version` is None if the last read found no valid token. In that case, read the file
        # again even if it has not changed.
        if is_settled and (version != self._version or self._version is None):
            callers, problems = _read_file(self._path)
            for problem in problems:
                if problem not in self._problems:
                    _log.error("%s", problem)
            self._problems = problems
            self._version = version if callers else None
            self._callers = {**self._others, **callers}
        return self._callers

    def __getitem__(self, token: str) -> Caller:
        return self._callers[token]

    def __iter__(self) -> Iterator[str]:
        return iter(self._callers)

    def __len__(self) -> int:
        return len(self._callers)


class CallersByDigest:
    """Looks up callers by a digest of their token, which prevents timing attacks."""

    def __init__(self, tokens: Mapping[str, Caller], digest: Callable[[str], str]) -> None:
        self._tokens = tokens
        self._digest = digest
        self._index(tokens)

    def find(self, digest: str) -> Caller | None:
        """Returns the caller whose token has this digest, or None.

        If the tokens come from a file, they are refreshed first.
        """
        tokens = self._tokens.refresh() if isinstance(self._tokens, TokenFile) else self._tokens
        if tokens is not self._indexed:
            self._index(tokens)
        return self._callers.get(digest)

    def _index(self, tokens: Mapping[str, Caller]) -> None:
        self._callers = {self._digest(token): caller for token, caller in tokens.items()}
        self._indexed = tokens


class _FileVersion(NamedTuple):
    modified_ms: int
    changed_ns: int
    """The ctime, which also detects permission changes and copies that preserve `modified_ms`."""
    size: int
    inode: int


def _version_of(path: Path) -> _FileVersion | None:
    try:
        status = path.stat()
    except OSError:
        return None
    modified_ms = status.st_mtime_ns // 1_000_000
    return _FileVersion(modified_ms, status.st_ctime_ns, status.st_size, status.st_ino)


def _read_file(path: Path) -> tuple[dict[str, Caller], list[str]]:
    """Returns the callers of all valid lines, and a message for each problem."""
    try:
        lines = read_text(path).splitlines()
    except ValueError as error:
        return {}, [f"The token file {path}: {error}."]
    callers: dict[str, Caller] = {}
    problems = []
    for number, line in enumerate(lines, 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        try:
            token, caller = _read_line(words, taken=callers)
        except ValueError as problem:
            problems.append(f"Line {number} of {path} is invalid. {problem} {_FILE_FORMAT}")
        else:
            callers[token] = caller
    if not callers:
        problems.append(f"The token file {path} has no token. {_FILE_FORMAT}")
    return callers, problems


def _read_line(words: list[str], taken: Collection[str]) -> tuple[str, Caller]:
    """Parses a line into a token and its owner.

    Raises ValueError without quoting the line, since any field might be the token.
    """
    name, scope_list, token = [*words, "", ""][:3]
    scopes = set(scope_list.split(","))
    if not scopes <= set(get_args(TokenScope)):
        raise ValueError("Its second word is not a list of scopes.")
    if len(token) < MIN_TOKEN_LENGTH or token.startswith(("tenant=", "tasks=")):
        raise ValueError("Its third word is not a token.")
    if token in taken:
        raise ValueError("An earlier line has the same token.")
    limits: dict[str, str] = {}
    for word in words[3:]:
        key, _, value = word.partition("=")
        if key not in {"tenant", "tasks"} or key in limits or not value:
            raise ValueError("A word after the token is unknown, repeated or has no value.")
        limits[key] = value
    try:
        return token, Caller(
            name,
            can_write="write" in scopes,
            can_approve="approve" in scopes,
            tenant=limits.get("tenant"),
            tasks=limits["tasks"].split(",") if "tasks" in limits else None,
        )
    except InvalidInput:
        raise ValueError("Its tenant is not a valid name.") from None
