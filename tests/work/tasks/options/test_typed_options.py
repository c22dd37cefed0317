"""Type checkers know the same options as the checks at run time."""

from __future__ import annotations

from typing import get_args

import pytest

import coordq
from coordq.work.flows.flow import EDGE_OPTIONS
from coordq.work.flows.typed_options import NodeOptionsDict
from coordq.work.handlers.agent import _ENQUEUE_ONLY_OPTIONS
from coordq.work.handlers.injection import is_context
from coordq.work.tasks.options import table as option_table
from coordq.work.tasks.options import typed as typed_options
from coordq.work.tasks.options.table import NOT_IN_FLOWS, PRIORITIES

NAMES = set(option_table.NAMES)


def test_each_method_has_the_types_of_the_options_that_it_accepts() -> None:
    """A new option without a type would be reported as a mistake in users' programs."""
    assert set(typed_options.TaskOptionsDict.__annotations__) == NAMES
    assert set(typed_options.EnqueueOptionsDict.__annotations__) == NAMES | {"depends_on"}
    assert set(typed_options.DeclaredOptionsDict.__annotations__) == NAMES - set(
        _ENQUEUE_ONLY_OPTIONS
    )
    # A flow accepts on_full_timeout, but it has no effect there.
    in_flows = NAMES - {*NOT_IN_FLOWS, "on_full_timeout"}
    assert set(NodeOptionsDict.__annotations__) == in_flows | set(EDGE_OPTIONS)


def test_the_typed_choices_are_the_valid_ones() -> None:
    """Editors offer these values."""
    assert set(get_args(typed_options.Priority)) == set(PRIORITIES)
    assert set(get_args(typed_options.OnDuplicate)) == set(option_table.ON_DUPLICATE)
    assert set(get_args(typed_options.OnFull)) == set(option_table.ON_FULL)


@pytest.mark.parametrize(
    "hint",
    [coordq.SyncContext, coordq.Context[coordq.Client], "coordq.SyncContext", "Context[Client]"],
)
def test_each_annotation_of_a_context_gets_the_context(hint: object) -> None:
    """The parameter need not be named `ctx`."""
    assert is_context("run", hint)
