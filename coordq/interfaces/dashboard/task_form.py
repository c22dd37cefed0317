"""The form that starts a task of the catalog, or a copy of a task with edited arguments."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from markupsafe import Markup

from coordq.base.content_hash import digest
from coordq.base.ids import new_id, shard_of
from coordq.base.masking import is_secret_name, mask_fields, mask_texts, secret_texts
from coordq.engine import keys
from coordq.engine.codes import LENGTH
from coordq.errors import (
    CoordqError,
    DuplicateTask,
    InvalidArguments,
    InvalidInput,
    RedisUnreachable,
)
from coordq.interfaces.dashboard.fields import FIELD_PREFIX, OMITTED, ZONE_SUFFIX, make_fields
from coordq.interfaces.dashboard.page import UNKNOWN_OUTCOME, Question, Visit
from coordq.interfaces.http.idempotency import KeyReservation, reserve_task
from coordq.interfaces.masking import TaskMask
from coordq.interfaces.policy.api import SHELL
from coordq.interfaces.policy.tokens import permission_denied
from coordq.work.tasks.catalog._sync.cache import CatalogCache
from coordq.work.tasks.options.builtin_names import check_not_reserved
from coordq.work.tasks.task_builder import TaskBuilder
from coordq.work.values import ambiguous_values
from coordq.work.values.blob_reference import BlobReference
from coordq.work.values.headers import DETAILS_HEADER
from coordq.work.values.secret_arguments import names_in_headers, with_header

if TYPE_CHECKING:
    from coordq.work.tasks.model import Task


class TaskForm:
    """The form for the task `name`, or for a copy of the task `id`. Each request builds its own."""

    def __init__(self, visit: Visit) -> None:
        client = visit.client
        self._visit = visit
        self._catalog = CatalogCache(client.engine)
        self._original = _read_original(visit) if visit.params["id"] else None
        self._name = self._original.name if self._original else visit.params["name"]
        self._options = _kept_options(self._original) if self._original else {}
        # Identifies this form in all its requests, so that repeating one starts no second task.
        self._form_id = visit.params["form_id"] or new_id()
        self._check_permission()

        definition = client.catalog.find(self._name, self._options)
        definition = definition or client.catalog.get(self._name)  # This raises NotFound.
        self._secret_names = names_in_headers(definition.options.get("headers"))
        args = masked_args = None
        if original := self._original:
            self._secret_names |= names_in_headers(original.spec.headers)
            args = original.args
            masked_args = TaskMask(client, original).task().args
        schema = definition.arguments_schema
        self._fields = make_fields(schema, self._secret_names, args or {}, masked_args or {})

    def _check_permission(self) -> None:
        """Rejects built-in tasks, and shell tasks that the user's token does not list."""
        check_not_reserved(self._name)
        roles = [declaration.role for declaration in self._catalog.declarations(self._name)]
        if SHELL in {self._name, *roles} and self._name not in self._visit.listed_tasks:
            raise permission_denied(
                f"The task {self._name!r} runs shell commands. To start it here, you need a token "
                f"with `tasks=*,{self._name}`."
            )

    def dialog(self, problem: str = "") -> Question:
        """Returns the dialog that shows the form."""
        title = f"Start {self._name}"
        text = ""
        if original := self._original:
            title = f"Start a copy of {self._name}"
            tenant = f" for the tenant {original.spec.tenant}" if original.spec.tenant else ""
            text = f"It runs in the queue {original.queue}{tenant}."
        params = {"form_id": self._form_id}
        return Question(title, text, "Start the task", params, fields=self._fields, problem=problem)

    def submit(self) -> str | Question:
        """Starts the task and returns a message, or returns the form again with its errors."""
        args: dict[str, Any] = {}
        for field in self._fields:
            try:
                value = field.read(self._typed(field.name))
                if value is not OMITTED:
                    args[field.name] = value
                    # Validation reports only one problem, so each argument is checked by itself.
                    self._validate({field.name: value}, deferred=["*"])
            except InvalidArguments as error:
                field.error = error.message.replace(f"task {self._name!r}, argument", "Argument")
        if any(field.error for field in self._fields):
            return self._reject(args, "The task was not started. Correct the marked arguments.")
        try:
            self._validate(args, deferred=[])
            task_id = self._enqueue_once(args)
        except RedisUnreachable as error:
            advice = "Submitting this form again starts no second task."
            return self._reject(args, f"{UNKNOWN_OUTCOME} {advice} {error.message}")
        except CoordqError as error:
            return self._reject(args, error.message)
        url = self._visit.url("/tasks/show", id=task_id)
        return Markup('Started the task <a href="{}">{}</a>.').format(url, task_id)

    def _typed(self, name: str) -> str:
        params = self._visit.params
        zone = params[FIELD_PREFIX + name + ZONE_SUFFIX].strip()
        return params[FIELD_PREFIX + name].replace("\r\n", "\n") + zone

    def _validate(self, args: dict[str, Any], deferred: list[str]) -> None:
        catalog = self._visit.client.catalog
        headers = self._options.get("headers")
        catalog.check_arguments(self._name, args, deferred=deferred, headers=headers)

    def _enqueue_once(self, args: dict[str, Any]) -> str:
        """Enqueues the task as the HTTP API does for a request with an idempotency key."""
        client = self._visit.client
        shards = client.engine.shards
        options = with_header(self._options, self._secret_names)
        all_options = self._catalog.resolve(self._name, options)
        # The builder chooses an ID on the shard that the task's unique key and limits require.
        request = TaskBuilder(shards).build(self._name, args, all_options)
        self._check_unique_key(request.template.spec.unique, args)
        key = digest(self._form_id, self._name, args)
        reserved = client.engine.run(reserve_task(key, KeyReservation(key, request.id), shards))
        handle = client.tasks.enqueue(self._name, args, id=reserved.task_id, **options)
        if handle.created:
            return handle.id
        message = f"No new task was started, because task {handle.id} holds the unique key."
        if all_options.get("on_duplicate") in {"replace", "debounce", "keep-last"}:
            message += " If that task was still waiting, it now has these arguments."
        raise DuplicateTask(message, id=handle.id)

    def _check_unique_key(self, own_key: str, args: dict[str, Any]) -> None:
        """Protects a key that was passed to `enqueue`. A copy lacks it, since it is hashed."""
        original = self._original
        if original is None or original.spec.unique in {"", None, own_key}:
            return
        if own_key and args != original.args:  # The decorator has made a key of other arguments.
            return
        engine = self._visit.client.engine
        shard = shard_of(original.id)
        key = keys.unique(keys.root(engine.namespace, shard), original.spec.unique)
        if holder := engine.execute(shard, "GET", key):
            holder_id = holder[: LENGTH.ID].decode()
            message = f"No new task was started, because task {holder_id} holds the unique key."
            raise DuplicateTask(message, id=holder_id)

    def _reject(self, args: dict[str, Any], problem: str) -> Question:
        """Returns the form with its errors, and with what the user has typed except for secrets."""
        secrets = secret_texts(args, self._secret_names)
        for field in self._fields:
            field.error = mask_texts(field.error, secrets)
            typed = self._typed(field.name)
            if field.name in args:
                value = args[field.name]
                masked = mask_texts(mask_fields({field.name: value}, self._secret_names), secrets)
                (shown,) = masked.values()
                field.was_masked |= shown != value  # The form then asks for the secret again.
                field.text = typed if shown == value else field.format(shown)
            # Text that was not parsed cannot be masked, so it is dropped if it may hold a secret.
            elif field.is_secret or self._names_a_secret(typed):
                field.was_masked |= bool(typed)
            else:
                field.text = mask_texts(typed, secrets)
        return self.dialog(mask_texts(problem, secrets))

    def _names_a_secret(self, text: str) -> bool:
        return any(is_secret_name(word, self._secret_names) for word in re.findall(r"\w+", text))


def _read_original(visit: Visit) -> Task:
    task = visit.client.tasks.get(visit.params["id"], load_blobs=False)
    if task.args_deleted or isinstance(task.args, BlobReference):
        reason = "have been deleted" if task.args_deleted else "are too large for a form"
        raise InvalidInput(f"This task's arguments {reason}. Start a new task from the catalog.")
    return task


def _kept_options(original: Task) -> dict[str, Any]:
    """Returns the options that a copy keeps. The task's declaration provides the others."""
    spec = original.spec
    names = ("queue", "tenant", "role", "capabilities", "assignee")
    options = {name: getattr(spec, name) for name in names if getattr(spec, name)}
    # These headers say how to read the arguments, such as `zip=10115` from the command line.
    kept = {ambiguous_values.HEADER, DETAILS_HEADER} & spec.headers.keys()
    if kept:
        options["headers"] = {name: spec.headers[name] for name in sorted(kept)}
    return options
