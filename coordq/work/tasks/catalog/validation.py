"""Validates a task's arguments in a process that does not have the task's code.

The task's JSON Schema would be too strict for this. For example, a worker accepts "5" for an int,
and accepts a field under either its name or its alias. The catalog therefore also stores a copy of
the worker's pydantic-core schema, with Python classes and functions removed. That copy never
rejects arguments that the worker would accept.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from coordq.base.untrusted_data import READ_ERRORS
from coordq.errors import InvalidArguments
from coordq.work.values.ambiguous_values import HEADER, with_other_readings
from coordq.work.values.argument_errors import explain_problems, invalid_argument, no_such_parameter
from coordq.work.values.numeric_dates import reject_numeric_dates
from coordq.work.values.portable_schema import Schema
from coordq.work.values.secret_arguments import copied_mask_error

if TYPE_CHECKING:
    from pydantic_core import ErrorDetails


class ArgumentValidator:
    """Checks arguments with a schema from `portable_schema`."""

    def __init__(self, task: str, schema: Schema, secret_names: Collection[str] = ()) -> None:
        from pydantic_core import SchemaError, SchemaValidator

        self._task = task
        self._secret_names = secret_names
        try:
            validate = partial(SchemaValidator(schema).validate_json, by_name=True)
            self._validate = reject_numeric_dates(validate, schema)
        # Accept any arguments if the schema is damaged, or comes from a newer pydantic.
        except (SchemaError, *READ_ERRORS):
            schema = {"type": "any"}
            self._validate = SchemaValidator(schema).validate_json
        arguments = schema["schema"] if schema["type"] == "definitions" else schema
        self._parameters = list(arguments.get("fields", ()))
        self._forbids_others = arguments.get("extra_behavior") == "forbid"

    def find_error(
        self, args: bytes, deferred: Collection[str], headers: Mapping[str, str] | None
    ) -> InvalidArguments | None:
        """Returns the validation error for `args`, or None. See `catalog.check_arguments`."""
        unknown = {*deferred} - {*self._parameters, "*"}
        if unknown and self._forbids_others:
            return invalid_argument(self._task, min(unknown), no_such_parameter(self._parameters))
        problems = self._problems(args, deferred)
        if problems and isinstance(headers, Mapping) and HEADER in headers:
            with suppress(*READ_ERRORS):
                args = with_other_readings(args, headers[HEADER], problems)
                problems = self._problems(args, deferred)
        if not problems:
            return copied_mask_error(self._task, args, self._secret_names)
        return explain_problems(self._task, self._parameters, problems, self._secret_names)

    def _problems(self, args: bytes, deferred: Collection[str]) -> list[ErrorDetails]:
        from pydantic_core import ValidationError

        try:
            self._validate(args)
        except ValidationError as error:
            problems = error.errors(include_url=False, include_context=False)
            return [problem for problem in problems if not _is_deferred(problem, deferred)]
        return []


def _is_deferred(problem: ErrorDetails, deferred: Collection[str]) -> bool:
    if problem["type"] != "missing" or len(problem["loc"]) != 1:
        return False
    return "*" in deferred or problem["loc"][0] in deferred
