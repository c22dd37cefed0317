"""The whole text of the error for arguments that do not fit."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic_core import ErrorDetails

from coordq.work.values.argument_errors import explain_problems, no_such_parameter


def problem(kind: str, *path: str, given: Any = 7) -> ErrorDetails:
    return ErrorDetails(type=kind, loc=path, msg="Wrong", input=given)


MISSING = problem("missing", "user")
REQUIRED = "argument 'user': it is required, but was not given"


@pytest.mark.parametrize(
    ("problems", "text"),
    [
        ([MISSING], REQUIRED),
        ([MISSING] * 2, f"{REQUIRED} (and 1 more problem)"),
        ([MISSING] * 3, f"{REQUIRED} (and 2 more problems)"),
        (
            [MISSING, problem("extra_forbidden", "colour")],
            "argument 'colour': there is no such parameter. It takes: user (and 1 more problem)",
        ),
        (
            [MISSING, problem("extra_forbidden", "usr")],
            "argument 'usr': there is no such parameter. It takes: user (and 1 more problem)",
        ),
        ([problem("missing", "user", "age")], "argument 'user.age': Wrong, but it is 7"),
        ([problem("extra_forbidden", "user", "age")], "argument 'user.age': Wrong, but it is 7"),
        ([problem("json_invalid", "user", "age")], "argument 'user.age': Wrong, but it is 7"),
        ([problem("json_invalid")], "arguments: Wrong"),
        ([problem("string_type", "user", "password")], "argument 'user.password': Wrong"),
        (
            [problem("string_type", "user", given={"password": "hunter22"})],
            "argument 'user': Wrong",
        ),
    ],
)
def test_the_error_describes_one_problem_and_counts_the_others(
    problems: list[ErrorDetails], text: str
) -> None:
    """A typo comes first, since it causes the missing argument. A secret is never quoted."""
    assert explain_problems("send", ["user"], problems, ()).message == f"task 'send', {text}."


def test_a_task_with_secrets_quotes_no_value() -> None:
    """The value may be the secret, in the wrong place."""
    error = explain_problems("send", ["user", "pin"], [problem("string_type", "user")], ["pin"])
    assert error.message == "task 'send', argument 'user': Wrong."


def test_a_task_without_parameters_says_so() -> None:
    """The sentence would otherwise end with its colon."""
    assert no_such_parameter([]) == "there is no such parameter. It takes: none"
