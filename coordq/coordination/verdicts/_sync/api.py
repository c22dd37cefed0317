# Generated from ../api.py by scripts/generate: do not edit.
"""`client.verdicts`: verified results of judges, their records, and evidence against them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, Self

from coordq.base import clock
from coordq.base.durations import Duration
from coordq.base.ids import Id, as_id
from coordq.base.json_fields import read_json
from coordq.base.names import check_name
from coordq.base.untrusted_data import log_unreadable
from coordq.coordination.verdicts import keys as verdict_keys
from coordq.coordination.verdicts.calls import read_records
from coordq.coordination.verdicts.model import (
    Quorum,
    Verdict,
    VerdictRequest,
    read_dissent,
    read_quorum,
    write_header,
)
from coordq.coordination.verdicts.protocol.evidence import Evidence
from coordq.coordination.verdicts.protocol.judge_list import JudgeList
from coordq.coordination.verdicts.protocol.judge_record import JudgeRecord, choose_judges
from coordq.engine import keys
from coordq.engine._sync.api_base import APIBase
from coordq.engine.sync_engine import Engine
from coordq.errors import Conflict, InvalidInput, UnrecognizedData, suppress_errors
from coordq.work._sync.api import TaskHandle, TasksAPI
from coordq.work.tasks import end_notices
from coordq.work.tasks.blobs._sync import api as blobs
from coordq.work.tasks.calls import queries
from coordq.work.tasks.catalog._sync.cache import CatalogCache
from coordq.work.tasks.catalog.declared_options import choose
from coordq.work.tasks.options.key_templates import fill_keys
from coordq.work.tasks.options.model import merge_options
from coordq.work.tasks.result_refs import FROM
from coordq.work.tasks.results.completion import result_of
from coordq.work.values.payload import dump_args

if TYPE_CHECKING:
    from coordq._sync.client import Client
    from coordq.coordination.verdicts.judges._sync.api import JudgesAPI
    from coordq.work.handlers.task_function import TaskFunction

LIST_VALID_S: Final = 1.0
_OPTIONS_OF_ONE_RUN: Final = ("timeout", "role", "capabilities")
"""The options that a verdict request does not inherit from the task's declaration.

They describe a single run of the handler, whereas a verdict involves several judges.
"""


class VerdictHandle(TaskHandle[Verdict]):
    """A handle for a task that judges decide.

    It keeps its own copy of the request, because a worker could alter the copy in Redis.
    """

    __slots__ = ("_request", "_verdicts")

    def __init__(
        self, task: TaskHandle[Any], verdicts: VerdictsAPI, request: VerdictRequest
    ) -> None:
        self._tasks = task._tasks  # noqa: SLF001 - the same handle
        self.id = task.id
        self.created = task.created
        self._verdicts = verdicts
        self._request = request

    def result(self, timeout: Duration | None = None) -> Verdict:
        """Waits up to `timeout` seconds for the verdict. None means no limit.

        Raises:
            InvalidInput: The verdict does not answer the request (`invalid-certificate`).
            CoordqError: The errors of a task's handle.
        """
        task = self._tasks._wait(self.id, timeout)  # noqa: SLF001 - not for users
        return self._verdicts._check_result(result_of(task), self._request, self.id)  # noqa: SLF001


class VerdictsAPI(APIBase):
    """Runs tasks whose result a quorum of judges must agree on.

    Every method can raise the same errors as `client.judges.list`.
    """

    def __init__(self, engine: Engine, tasks: TasksAPI, judges: JudgesAPI) -> None:
        super().__init__(engine)
        self._tasks = tasks
        self._judges = judges
        self._root = keys.root(engine.namespace, 0)
        self._lists: dict[str, tuple[float, JudgeList]] = {}

    @classmethod
    def _for_client(cls, client: Client) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.engine, client.tasks, client.judges)

    def enqueue(
        self,
        task: str | TaskFunction[Any, Any],
        args: Mapping[str, Any] | None = None,
        /,
        *,
        quorum: Quorum | None = None,
        **options: Any,
    ) -> VerdictHandle:
        """Enqueues a task that judges decide, instead of one worker.

        For flows, schedules and `ctx.spawn`, use `Quorum.as_task`.

        The task is stored under the name `coordq.verdict`, so that no ordinary worker runs your
        handler by mistake. A worker of its queue asks the judges and collects their signatures,
        which takes one of its slots. If that worker dies, another worker continues the same
        decision. You can list and cancel the task like any other.

        The answer can have 200 KiB, like the arguments.

        Args:
            task: The task that the judges run: its name, or its function. If you pass the function,
                `args` is validated against it, and its declared options apply, except `timeout`,
                `role` and `capabilities`. If you pass a name, the options come from the catalog,
                which lists only tasks that a worker has loaded.
            args: The task's arguments, at most 200 KiB of JSON.
            quorum: Which judges decide, and how. By default, `Quorum()`.
            **options: The options of `client.tasks.enqueue`, except `role` and `capabilities`.

        Returns:
            A handle whose `result()` is a `Verdict` that was verified against this request.

        Raises:
            NotFound: There is no list of judges (`judge-not-found`).
            Refused: The list has too few judges for the quorum (`too-few-judges`).
            CoordqError: The errors of `client.tasks.enqueue`.
        """
        if not isinstance(quorum, Quorum):
            quorum = Quorum() if quorum is None else read_quorum(quorum)
        declared: Mapping[str, Any] = {}
        if hasattr(task, "schedule_item"):
            _, args, declared = task.schedule_item({} if args is None else args)
        elif declarations := CatalogCache(self._engine).declarations(task):
            declared = choose(declarations, options).options
        inherited = {key: declared[key] for key in declared if key not in _OPTIONS_OF_ONE_RUN}
        # Disable the task's `on_end` hook. Only a worker can call the hook, and a task that is run
        # by judges may not be loaded in any worker.
        inherited["headers"] = end_notices.without_header(declared.get("headers"))
        merged = merge_options(inherited, options)
        options = dict(fill_keys(str(task), args, merged))
        name, options = quorum.as_task(task, **options)
        request = VerdictRequest.of(options["headers"], read_json(dump_args(name, args)))
        judge_list = self.trusted_list(quorum.group)
        # Raise an error now if there are too few judges.
        choose_judges(judge_list, {}, request_id="", faults=quorum.faults)
        return VerdictHandle(self._tasks.enqueue(name, args, **options), self, request)

    def get(self, task_id: Id) -> Verdict:
        """Returns a task's verdict. For one hour, it includes dissent that arrived late.

        This method verifies the verdict against the request stored in Redis, which a malicious
        worker could have altered. To verify against your original request instead, use the task's
        handle or `verify`.

        Raises:
            TaskNotFound: There is no such task.
            TaskFailed: The task has failed.
            TaskCancelled: The task was cancelled.
            InvalidInput: The certificate is not valid (`invalid-certificate`).
            InvalidOption: The task has no quorum.
            Conflict: The task has not ended.
        """
        task_id = queries.check_task_id(task_id)
        task = (self._engine.run(queries.get_task(task_id))).task
        task = blobs.load_task(self._engine, task)
        # Do not verify the arguments if some of them are results of other tasks in a flow. Those
        # results are not stored with this task, so there is nothing to compare with.
        has_inputs = task.spec.flow and FROM in (task.args or ())
        request = VerdictRequest.of(task.spec.headers, None if has_inputs else task.args)
        if not task.state.ended:
            raise Conflict(f"Task {task_id} has no verdict yet. Ask `coordq why {task_id}`.")
        verdict = self._check_result(result_of(task), request, task_id)
        key = verdict_keys.verdict_dissent(self._root, verdict.certificate.decision.id)
        with suppress(ValueError, UnrecognizedData):
            dissent = read_dissent(read_json(self._engine.execute(0, "GET", key)))
            return replace(verdict, dissent=dissent or verdict.dissent)
        return verdict

    def verify(
        self,
        result: Any,
        task: str,
        args: Mapping[str, Any] | None = None,
        *,
        quorum: Quorum | None = None,
        task_id: Id | None = None,
    ) -> Verdict:
        """Verifies that a JSON verdict from a flow or a spawned task matches a request.

        A flow's result, a later node and `ctx.wait_for` check nothing. `get`, `client.tasks.result`
        and `coordq judges verdict` check the signatures only against the task as Redis holds it,
        which a worker could have changed.

        Args:
            task: The name of the task that the verdict must be for.
            args: The arguments that the verdict must be for.
            quorum: The quorum that was requested. By default, `Quorum()`.
            task_id: The expected task ID. If omitted, an earlier verdict on the same request is
                accepted too.

        Raises:
            InvalidInput: The certificate is not valid (`invalid-certificate`).
        """
        headers = write_header(task, quorum or Quorum())
        request = VerdictRequest.of(headers, read_json(dump_args(task, args)))
        return self._check_result(result, request, as_id(task_id))

    def records(self, group: str = "default") -> dict[str, JudgeRecord]:
        """Returns each listed judge's track record by name, as reported by the workers."""
        judge_list = self.trusted_list(group)
        key = verdict_keys.judge_records(self._root, group)
        return read_records(judge_list, self._engine.execute(0, "HGETALL", key))

    def evidence(self, group: str = "default") -> list[Evidence]:
        """Returns the latest verified evidence against each judge that contradicted itself.

        Pass the evidence to `client.judges.exclude` to exclude that judge.
        """
        judge_list = self.trusted_list(group)
        key = verdict_keys.judge_evidence(self._root, group)
        verified = []
        for stored in self._engine.execute(0, "HVALS", key):
            try:
                evidence = Evidence.decode(stored)
                evidence.verify(judge_list)
            except InvalidInput as error:
                log_unreadable("evidence in group", group, error)
            else:
                verified.append(evidence)
        return sorted(verified, key=lambda evidence: evidence.judge)

    def trusted_list(self, group: str = "default", *, fresh: bool = False) -> JudgeList:
        """Returns the list of judges against which certificates are verified.

        The list is cached for one second. Pass `fresh=True` to bypass the cache.
        """
        read_at, known = self._lists.get(check_name("group", group), (0.0, None))
        if known is not None and not fresh and clock.monotonic() - read_at < LIST_VALID_S:
            return known
        latest = self._judges.list(group)
        self._lists[group] = clock.monotonic(), latest
        return latest

    def _check_result(self, result: Any, request: VerdictRequest, task_id: str | None) -> Verdict:
        """Verifies a task's result and returns its verdict. Raises InvalidInput."""
        result = blobs.load_value(self._engine, result)
        group = request.quorum.group
        # Verify against the cached judge list first. If that fails, the cache may be outdated, so
        # the code below retries with a fresh list.
        with suppress_errors("invalid-certificate"):
            return request.verify(result, task_id, self.trusted_list(group))
        return request.verify(result, task_id, self.trusted_list(group, fresh=True))
