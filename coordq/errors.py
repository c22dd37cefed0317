"""Every error that coordq raises: a small tree of classes, and a stable `code` for each cause.

A message says what happened, to what, and what to do. The details are also attributes of the error,
which many classes list after "Facts:", so a program never has to parse a message. `exit_code` is
the exit status of the command line.

An error has a class of its own only if callers handle it differently. Its code is then the name of
the class in kebab-case, such as `queue-full`. All other errors use a general class with a code from
`CODES`, as in `NotFound(message, code="queue-not-found", queue=name)`.
"""

from __future__ import annotations

import re
from typing import Any, Final


class CoordqError(Exception):
    """The base class of all errors.

    Args:
        message: What happened, to what, and what to do.
        code: One of the codes that `CODES` lists for this class. By default the class's own.
        **facts: The details of the message. They also become attributes.

    """

    code: str = "coordq-error"
    exit_code: int = 1

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        cls.code = re.sub(r"(?<=[a-z])(?=[A-Z])", "-", cls.__name__).lower()

    def __init__(self, message: str, *, code: str | None = None, **facts: Any) -> None:
        super().__init__(message)
        self.code = code or self.code
        self.exit_code = _EXIT_CODES.get(self.code, self.exit_code)
        self.message = message
        self.facts = facts
        for name, value in facts.items():
            setattr(self, name, value)

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name)

    def __reduce__(self) -> tuple[Any, ...]:
        code = {} if self.code == type(self).code else {"code": self.code}
        return _rebuild, (type(self), self.message, self.facts | code)


def _rebuild(kind: type[CoordqError], message: str, facts: dict[str, Any]) -> CoordqError:
    return kind(message, **facts)


class InvalidInput(CoordqError, ValueError):
    """An argument is not valid. Nothing was changed."""

    exit_code = 2


class InvalidSetting(InvalidInput):
    """An environment variable or an option has an unusable value. Correct or unset it."""


class MissingExtra(InvalidSetting, ImportError):
    """A feature needs an optional package. Install the extra that the message names."""

    # This class extends ImportError for tools such as pydoc, which import every module. They expect
    # an ImportError if a module's dependency is missing.


class InvalidArguments(InvalidInput):
    """Task arguments are not JSON, or do not match the handler's signature. Correct the call."""


class InvalidOption(InvalidInput):
    """An option does not exist, or its value is out of range. Correct it."""


class PayloadTooLarge(InvalidInput):
    """Arguments or a result are too large. Values over 1 MiB need COORDQ_BLOB_URL.

    A task whose result is too large fails with the reason `result-too-large`. Checkpoints,
    messages, signals and the arguments of schedules never use the blob store.
    """


class InvalidFlow(InvalidInput):
    """A flow is not valid. The error names the node to correct, or the path of a cycle."""


class NotFound(CoordqError, LookupError):
    """No object has this name or ID. Use the `list` commands to see which ones exist."""

    exit_code = 3


class TaskNotFound(NotFound):
    """No task has this id. It may have been deleted after its `result_ttl`."""


class AgentNotFound(NotFound):
    """No agent has this name, or none meets the requirements. `coordq agent list` shows them."""


class FlowNotFound(NotFound):
    """No flow has this id. It may have been deleted after its `ttl`."""


class NoRoute(NotFound):
    """No agent matches the text to be routed. Rephrase the text, or add a route.

    The attributes `nearest` and `score` describe the best match. `skipped` maps each skipped name
    to the reason.
    """


class RedisUnreachable(CoordqError, ConnectionError):
    """Redis did not answer in time. Check that it runs, and its URL.

    A call raises this after its `redis_timeout`, whether Redis refuses connections or is silent.
    Until then, coordq tries new connections at random intervals, and looks for a new primary. A
    blocking call's own timeout is added, so `result(timeout=5)` ends within 15 seconds by default.
    The sync client cannot interrupt a DNS lookup or a credential provider. With a long
    `redis_timeout`, a write that was sent but not answered still raises after 50 seconds, because
    Redis recognizes a repeated write for only a minute. Reads wait for the whole timeout.

    In a handler, steps, spawns, `delay` and calls through `ctx.client` or `ctx.memory` wait for
    Redis without a limit. A client that the handler opens itself has its own `redis_timeout`.
    """

    exit_code = 4


class GossipUnreachable(CoordqError, ConnectionError):
    """No gossip member answers. Check the seeds, the key and the namespace."""

    exit_code = 4


class ColdStoreUnreachable(CoordqError, ConnectionError):
    """The SQLite or Postgres store behind `client.memory` is unavailable. See `coordq doctor`."""

    exit_code = 4


class BlobStoreUnavailable(CoordqError, ConnectionError):
    """The store of large values cannot be reached, or is full. Check COORDQ_BLOB_URL.

    Clients also raise this while the bucket or folder does not exist. Workers wait for the store
    instead, without using up attempts.

    Each value is checked against its SHA-256 hash when it is read, so a damaged file is reported as
    `blob-lost`, like a missing one. Restore the file or object, and retry the task.
    """

    exit_code = 4


class NoMajority(CoordqError, ConnectionError):
    """Too few consensus nodes answer. Nothing was changed; see `coordq consensus status`."""

    exit_code = 4


class OutcomeUnknown(CoordqError):
    """A write to the consensus store was not confirmed. Read the value to see if it took effect."""

    exit_code = 4


class UnsafeServer(CoordqError):
    """The server could lose tasks. The message says how to configure it."""

    exit_code = 5


class SchemaMismatch(UnsafeServer):
    """The namespace has a different schema version or shard count. Choose another namespace."""


class Refused(CoordqError):
    """The call is valid, but not possible now. Nothing was changed; try again later."""

    exit_code = 5


class RedisFull(Refused):
    """Redis has reached maxmemory and takes no new work. `coordq doctor` says what fills it."""


class StoreFull(Refused):
    """The consensus store is full. Compact it, then check whether the last write took effect."""


class ReadOnly(Refused):
    """The fleet or the server is read-only. Try again later, or enqueue with `force=True`."""


class QueueFull(Refused):
    """The queue is full. Try again after `retry_after` seconds, or raise its limit.

    `retry_after` is None if waiting cannot help, because what you enqueue is too large for the
    empty queue. When raised by `enqueue_many`, the error also has the `ids` of all items.
    """


class ChannelFull(Refused):
    """The channel has too many unacknowledged messages. Try again later.

    The error has the attributes `channel`, `ids` and `group`, which is the consumer group that is
    furthest behind.
    """


class DuplicateTask(Refused):
    """Another task holds this unique key. Use that task, or wait for its end."""


class Conflict(Refused):
    """The object has changed since it was read. Read it again. Facts: state or version."""


class BreakerOpen(Refused):
    """The circuit breaker is open, so no call was made. Facts: subject, retry_after."""


class StaleClaim(Refused):
    """The claim has expired, and the task may run elsewhere. Stop the handler."""


class StaleEpoch(Refused):
    """A newer leader exists, or Redis has failed over.

    Stop leading. The attribute `epoch` is the newer epoch.
    """


class WrongConsensusStore(Refused):
    """The fleet uses another consensus store. Set COORDQ_CONSENSUS. Facts: url."""


class WrongColdStore(Refused):
    """`client.memory` has archived entries in another database. Point COORDQ_MEMORY_STORE at it."""


class NotReplicated(RedisUnreachable):
    """Too few replicas of Redis confirmed in time. Retry the call. Facts: ids.

    A call that was under way when the replicas stopped answering may have taken effect. Once a
    client knows that the replicas are missing, it sends no further writes. Repeat a call like this:

    - An enqueue: pass the same ID or unique key. If you gave no ID, `ids` has those that coordq
      chose.
    - `flows.run`: pass the same result of `flow.compile()` each time.
    - `bus.publish` and `bus.send`: pass the same `id` and `once=True` each time, including the
      first.
    - `sessions.open`: pass the same `id` each time.
    - `session.say`: call it again on the same object, before you say anything else.
    - `tasks.approve` and `tasks.reject`: call it again on the same client, and pass `request`, so
      that a late repeat cannot answer the task's next question.
    - `tasks.signal_with_start`: pass the same `idempotency_key`.

    A repeat of `bus.publish_many`, `bus.route` or `tasks.signal` may be received as well as the
    first call.
    """


class UnrecognizedData(CoordqError):
    """A key holds data that coordq did not write. Move it away, or use another namespace."""


class WaitTimeout(CoordqError, TimeoutError):
    """The result did not arrive in time. The task continues; wait again."""


class ClientClosed(CoordqError):
    """The client was closed before or during the call. Connect again."""


class TaskFailed(CoordqError):
    """The awaited task has failed and will not be retried. Facts: id, reason, error."""


class AskFailed(CoordqError):
    """An agent answered the request with an error. Facts: error, by (the agent that answered)."""


class AnswerRestarted(AskFailed):
    """An agent restarted its streamed answer, which now differs from the parts received so far.

    Discard those parts. This error's `parts` attribute holds the whole new answer. The attributes
    `error` and `by` are as for AskFailed.
    """


class FlowFailed(CoordqError):
    """The awaited flow failed or was cancelled. Retry it. Facts: id, state, failed."""


class TooFewAnswers(CoordqError):
    """Fewer agents answered than required. Facts: answered, asked, least (the minimum)."""


class NoAgreement(CoordqError):
    """Too few judges agreed or answered in time. The message says what each of them did."""


class WaitExpired(CoordqError):
    """A handler's wait for an approval, a signal or other tasks has timed out."""


class ApprovalRejected(CoordqError):
    """A person rejected the approval that a handler waits for. Facts: by, note."""


class BudgetExceeded(CoordqError):
    """A task and its descendants have spent their budget. Facts: id, cap, spent."""


class TaskCancelled(CoordqError):
    """The awaited task was cancelled. Enqueue it again if it is still needed."""


class RedisAccessDenied(CoordqError):
    """A login, command or connection to Redis was denied. Check user, password and permissions."""

    exit_code = 4


class StoreAccessDenied(CoordqError):
    """The consensus store rejected the login, a certificate or a key. Check its URL and roles."""

    exit_code = 4


CODES: Final[dict[type[CoordqError], dict[str, str]]] = {
    CoordqError: {
        "workspace-unusable": (
            "A task's workspace cannot be created, read or written. Check the worker's disk."
        ),
        "blob-lost": "A large value is missing or damaged in the blob store. Facts: blob.",
        "blocking-wait": (
            "A task tried to block on a task or flow that may need its slot. Use `ctx.wait_for`."
        ),
        "delivery-incomplete": (
            "Not all groups have acknowledged a message. See `coordq bus delivery`. Facts: id, "
            "missing."
        ),
        "hop-limit-exceeded": (
            "Too many messages in a row caused each other. End the exchange, or raise `max_hops`."
        ),
        "invalid-embedding": (
            "An embedder failed, or did not return one valid vector for each text. Correct it."
        ),
        "result-rejected": (
            "A second agent rejected the result. Facts: id, by (the checking task), note."
        ),
        "script-error": (
            "A Lua script was called wrongly, or failed. This is a bug: please report it."
        ),
        "script-missing": "A Lua script is missing from the installation. Reinstall coordq.",
        "voter-failed": "An etcd member of `coordq consensus dev` did not start, or has ended.",
    },
    InvalidInput: {
        "ambiguous-key": (
            "A retry could mistake one step, wait or spawn for another. Give each its own key."
        ),
        "cannot-order": (
            "A task cannot have an ordered key, as in a flow. The message says what to change."
        ),
        "depth-limit-exceeded": (
            "Child tasks are nested too deeply. End the loop, or raise `COORDQ_MAX_DEPTH`."
        ),
        "id-conflict": (
            "A task's id or an idempotency key was used before with other arguments. Use a new "
            "one. Facts: id."
        ),
        "inside-step": "A step's function waits or sets a checkpoint. Do that in the handler.",
        "invalid-agent": (
            "The definition of an agent or task cannot work. Correct it; the message says where."
        ),
        "invalid-breaker": "A circuit breaker is misconfigured. Facts: field to correct.",
        "invalid-certificate": (
            "A certificate does not prove its verdict. Do not act on the verdict."
        ),
        "invalid-cursor": "The cursor belongs to another list. Pass one that this list returned.",
        "invalid-decision": (
            "A request for a verdict does not match the list of judges. Correct it. Facts: "
            "list_version."
        ),
        "invalid-evidence": "Evidence does not prove that a judge equivocated. Do not act on it.",
        "invalid-fleet-file": (
            "A fleet file cannot be read, or has an invalid value. Correct the line it names."
        ),
        "invalid-judge-list": (
            "A list of judges is damaged, forged, outdated or breaks a rule. The message says "
            "which."
        ),
        "invalid-limit": "A rate, concurrency, quota, budget or weight is invalid. Correct it.",
        "invalid-memory-entry": (
            "A text, trace or decision for the memory is malformed. Facts: field to correct."
        ),
        "invalid-message": "A message body is not JSON, or its header is invalid. Correct it.",
        "invalid-name": (
            "A name does not match its pattern. Use the characters that the message lists."
        ),
        "invalid-plan-edit": (
            "An edit of a plan has an unknown field, or a value that the field cannot take."
        ),
        "invalid-routes": "A route has an invalid name, text or threshold. Correct it.",
        "invalid-schedule": (
            "A cron expression, interval, time zone or policy is invalid. Correct it."
        ),
        "invalid-signing-key": (
            "A signing key cannot be read, is open to other users, or is the wrong one."
        ),
        "invalid-topic": "A topic, pattern or channel has an invalid name. Correct it.",
        "invalid-topology": (
            "A topology of agents breaks a rule. Facts: rule, agents, problems to solve."
        ),
        "invalid-url": (
            "A Redis URL cannot be parsed. Correct it, or unset COORDQ_URL for the embedded server."
        ),
        "invalid-value": (
            "A value or result to be stored is not JSON, or would read back changed. Convert it."
        ),
        "name-conflict": (
            "A running worker uses a task or schedule name for another function. Rename one. "
            "Facts: name, agents."
        ),
        "url-conflict": (
            "An application sets another Redis or namespace than its worker was given. Use the "
            "same one for both."
        ),
        "not-awaited": (
            "An async handler called a method of `ctx` without `await`, or awaited a sync client."
        ),
        "unsupported-wait": (
            "A wait has an asyncio timeout around it, or races against other work. Use "
            "`ctx.wait_first`. Facts: key."
        ),
        "result-not-json": "A handler or a step returned something that JSON cannot represent.",
        "spawn-key-reused": (
            "A later run called `ctx.spawn` with other arguments. Compute them in a step. Facts: "
            "key, id."
        ),
        "unsatisfiable-requirements": (
            "No consensus strategy meets all requirements. Relax one of them. Facts: possible."
        ),
    },
    InvalidSetting: {
        "no-blob-store": "This process has no store for large values. Set COORDQ_BLOB_URL.",
        "no-redis-url": (
            "A pod without COORDQ_URL would send a task to a private Redis that no worker uses."
        ),
        "no-consensus-store": (
            "This needs etcd. Set COORDQ_CONSENSUS, or COORDQ_JUDGES_FILE for a list of judges."
        ),
    },
    InvalidArguments: {
        "input-not-found": "The task whose result is an input was deleted. Facts: id.",
    },
    InvalidOption: {
        "invalid-time": (
            "A delay, time or timeout is too short, too long or without a time zone. Correct it."
        ),
    },
    PayloadTooLarge: {
        "files-too-large": (
            "A step has changed more in its workspace than can be stored. Exclude the largest "
            "files, or create them before the first step. Facts: size."
        ),
        "result-too-large": (
            "A handler's result is too large. Values over 1 MiB need COORDQ_BLOB_URL."
        ),
    },
    InvalidFlow: {
        "invalid-condition": (
            "A condition cannot be parsed. Correct it. Facts: condition, and the position in it."
        ),
    },
    NotFound: {
        "breaker-not-found": (
            "No circuit breaker has this subject: it has no calls and no settings yet."
        ),
        "channel-not-found": (
            "The channel does not exist, or has been empty for a while. `coordq bus list` shows "
            "them."
        ),
        "fleet-not-found": (
            "No fleet or group of this name is running. Start it with `coordq fleet up`."
        ),
        "group-not-found": (
            "No consumer group has this name. Subscribe first; `coordq bus groups` lists them."
        ),
        "judge-not-found": (
            "No such judge, or no list of judges. `coordq judges list` shows the judges."
        ),
        "limit-not-found": "No limit has this name. `coordq queue limit list` shows them.",
        "log-trimmed": (
            "The entries were trimmed from the log. Start from a snapshot. Facts: trimmed_index."
        ),
        "journal-deleted": "A nearly full Redis has deleted the steps of a task. Use its result.",
        "memory-entry-not-found": (
            "No memory entry has this id. It may have been forgotten, or have expired."
        ),
        "message-not-found": (
            "The message is too old, had no receivers, or was never published. Check its id."
        ),
        "plan-item-not-found": "The plan has no item with this id.",
        "plan-not-found": (
            "No plan has this name, or it was deleted. `client.plans.open` creates one."
        ),
        "output-lost": "Output that a reader has not seen is no longer stored. Use the result.",
        "queue-not-found": (
            "No queue has this name. `coordq queue list` shows the existing queues."
        ),
        "schedule-not-found": "No schedule has this name. `coordq schedule list` shows them.",
        "session-not-found": (
            "No session has this id. It may have been deleted after its retention."
        ),
        "job-not-found": "No job has this ID, or its tasks and its bill have expired.",
        "tenant-not-found": "No tenant has this name: it has no task and no weight yet.",
        "topology-not-found": "No topology is set, or this version is no longer stored. Set one.",
        "unknown-task": "No worker has declared a task with this name. See `coordq catalog list`.",
        "worker-not-found": "No running worker has this name. See `coordq fleet workers list`.",
    },
    RedisUnreachable: {
        "embedded-server-failed": (
            "The embedded Redis did not start, or cannot be used. The message says why."
        ),
    },
    UnsafeServer: {
        "store-replaced": "The consensus store was restored or replaced. Restart the program.",
        "durability-unsupported": (
            "durability=replicas cannot work on this server. Allow INFO and WAIT, or turn it off."
        ),
        "eviction-enabled": (
            "The server deletes keys when full. Set maxmemory-policy to noeviction."
        ),
        "no-persistence": (
            "A new namespace needs a server with an append-only file, a replica or snapshots. To "
            "accept that a crash of Redis loses tasks, add durability=optional to the URL."
        ),
        "server-too-old": (
            "The server is older than Redis 7.0. Upgrade it, or use the embedded server."
        ),
    },
    DuplicateTask: {
        "own-unique-key": (
            "A task has enqueued the unique key that it holds itself. Set `on_duplicate` to "
            "`keep-last` to run the new task next, or to `return` to drop it."
        ),
    },
    Refused: {
        "dependency-cycle": (
            "Tasks would wait for each other forever. Remove an edge of the path. Facts: path."
        ),
        "declared-too-late": (
            "A task was enqueued before its declaration, and cannot get its unique key afterwards. "
            "Enqueue it again, or retry it to run it as it is."
        ),
        "flow-ended": (
            "A flow that has ended takes no more tasks. Submit a new one. Facts: id, state."
        ),
        "forked-transaction": (
            "A task cannot wait for a Django transaction that its process inherited in a fork."
        ),
        "dry-run": (
            "A handler tried to write outside steps while its replay was checked. Use a step."
        ),
        "journal-mismatch": (
            "A handler no longer matches its journal, so its task is held. Deploy compatible "
            "code, or use `coordq resume`."
        ),
        "files-missing": (
            "A worker lacks the file changes of finished steps, or cannot restore its workspace at "
            "the same path, so the task is held. Use `ctx.workspace`, or `coordq resume`."
        ),
        "effect-repeated": (
            "A replay was about to repeat an HTTP write, a mail or an SQL insert outside a step, "
            "so the task is held. Move the call into a step, or use `coordq resume`."
        ),
        "state-lost": (
            "A replay cannot restore what a finished tool has changed, so the task is held. Keep "
            "plain data in the tool's objects, or use `coordq resume`."
        ),
        "log-full": "A log holds a million batches. Trim it.",
        "manual-transaction": (
            "A task cannot wait for a commit while Django's autocommit is off. Use `atomic()`."
        ),
        "memory-full": (
            "A tier of the memory is full. Forget entries, or check the cold store. Facts: tier."
        ),
        "cleaned-up": (
            "A task was retried after it had been stopped and had run its clean-up steps. Rewind "
            "it with `coordq retry --from`, or enqueue it again."
        ),
        "no-durable-context": (
            "Steps and waits are not available here, such as in a batch or a listener. Facts: what."
        ),
        "shared-memory-entry": (
            "A tenant's task tried to change or forget global memory entries. See the message."
        ),
        "unknown-tenant": (
            "The caller's tenant is not known, as in a batch of several tenants, a plain thread or "
            "a shared subprocess. Name it with `tenant=` or `memory.using(tenant=...)`."
        ),
        "not-checked": (
            "`check_replay` could not complete the replay, so the journal may or may not match."
        ),
        "in-outbox": "The task is in Django's outbox. A worker will enqueue it, so do not retry.",
        "not-committed": (
            "The task is enqueued when its transaction commits. Use its handle after that."
        ),
        "not-participant": (
            "A speaker or recipient is not in the session. Let them join first. Facts: id, name."
        ),
        "name-in-use": "Another MCP client acts as this agent. Choose another name. Facts: name.",
        "not-your-turn": "It is another participant's turn. Wait for yours. Facts: id, next.",
        "open-transaction": (
            "A handler left a Django transaction open, or has a step or checkpoint inside one."
        ),
        "permission-denied": (
            "The caller's token does not allow this, or the server is read-only."
        ),
        "real-redis-in-test": (
            "A test with an InlineRunner used a client of your real Redis. Use `get_client()`."
        ),
        "rolled-back": "The task was never enqueued, because its transaction was rolled back.",
        "session-closed": "The session is closed. Open a new one. Facts: id, why.",
        "session-full": (
            "The session has too many participants, or the agent too many sessions. Facts: id."
        ),
        "task-in-use": "A running worker declares this task. Remove it from the code first.",
        "too-few-judges": (
            "Fewer than 3f+1 judges are, or would be left, on the list. Admit more judges."
        ),
        "topology-denied": (
            "The topology does not allow this message. Facts: sender, receiver, version."
        ),
    },
    AskFailed: {
        "question-cycle": (
            "Handlers wait for each other's answers. Let one answer first. Facts: error, by."
        ),
    },
}
"""The error codes that have no class of their own.

Maps each exception class to the codes that it is raised with, and to their meanings.
"""
_EXIT_CODES: Final = {"invalid-certificate": 1, "invalid-evidence": 1}
"""Exit statuses for the error codes that do not use their class's `exit_code`.

These codes mean that a verification has failed, so they exit with 1 instead of 2 (usage error).
"""


def from_code(code: str, message: str, **facts: Any) -> CoordqError:
    """Creates the error that has this code, for example one that another process has reported.

    Args:
        code: Any code. An unknown one, perhaps of a newer version, gives a plain `CoordqError`.
        message: The message of the error.
        **facts: The details, which become attributes of the error.
    """
    classes = (value for value in globals().values() if isinstance(value, type))
    for kind in classes:
        if issubclass(kind, CoordqError) and (code == kind.code or code in CODES.get(kind, ())):
            return kind(message, code=code, **facts)
    return CoordqError(message, code=code, **facts)


def invalid_agent(message: str, **facts: Any) -> InvalidInput:
    """Returns the error for an invalid definition of an agent or a handler."""
    return InvalidInput(message, code="invalid-agent", **facts)


def invalid_message(message: str) -> InvalidInput:
    """Returns the error for an invalid message body or envelope."""
    return InvalidInput(message, code="invalid-message")


def invalid_time(option: str, message: str) -> InvalidOption:
    """Returns the error for an invalid time or duration option."""
    return InvalidOption(message, code="invalid-time", option=option)


def missing_extra(need: str, extra: str) -> MissingExtra:
    """Returns the error for an extra that is not installed.

    Args:
        need: A sentence without a full stop that says which feature needs which package.
    """
    return MissingExtra(f"{need}: pip install 'coordq[{extra}]'.")


_KEPT_CHARACTERS: Final = 500
"""How many characters to keep at each end when shortening a nested TaskFailed message."""


def ending_error(task_id: str, state: str, error: dict[str, Any], *, name: str = "") -> CoordqError:
    """The TaskCancelled or TaskFailed for a task that has ended without a result."""
    task = f"Task {task_id} ({name})" if name else f"Task {task_id}"
    message = error.get("message", "no reason was recorded")
    reason = error.get("reason", "error")
    if state == "cancelled":
        return TaskCancelled(f"{task} was cancelled: {message}.", id=task_id)
    # Remove `message` from the end of `reason`, so that the text below shows it only once.
    kind = str(reason).removesuffix(f": {message}")
    if reason == TaskFailed.code and len(message) > 2 * _KEPT_CHARACTERS:
        # When a failure passes up through nested tasks, each adds a prefix to the message. Cut the
        # middle, so that the root cause at the end survives truncation.
        message = f"{message[:_KEPT_CHARACTERS]} ... {message[-_KEPT_CHARACTERS:]}"
    text = f"{task} is a dead letter ({kind}): {error.get('type', 'error')}: {message}"
    return TaskFailed(text, id=task_id, reason=reason, error=error)


def too_large(subject: str, size: int, size_max: int) -> PayloadTooLarge:
    """Returns the error for a value with too many bytes. `subject` names it in the message."""
    return PayloadTooLarge(
        f"{subject}: {size:,} bytes as JSON, but {size_max:,} are allowed. Store the data "
        "elsewhere and pass a reference to it.",
        size=size,
    )


def is_error(error: object, *kinds: str | type[BaseException]) -> bool:
    """Whether an error has one of these codes, or is an instance of one of these classes."""
    code = error.code if isinstance(error, CoordqError) else None
    return any(kind == code if isinstance(kind, str) else isinstance(error, kind) for kind in kinds)


class suppress_errors:  # noqa: N801 - used like a function, as contextlib.suppress is
    """Like `contextlib.suppress`, for codes as well as classes."""

    def __init__(self, *kinds: str | type[Exception]) -> None:
        self._kinds = kinds

    def __enter__(self) -> None:
        return None

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        return is_error(error, *self._kinds)
