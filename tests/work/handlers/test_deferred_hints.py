"""Hints without quotes that name what is not defined yet.

This module must not import `annotations` from `__future__`, which would turn them into text.
"""

from datetime import date
from typing import TYPE_CHECKING, Annotated

from coordq import Depends
from coordq.work.handlers.signature import Signature
from coordq.work.replay.steps.step_results import codec_of

if TYPE_CHECKING:
    from sqlite3 import Connection

    from coordq import Context


def test_a_handler_may_import_the_context_only_for_type_checkers() -> None:
    """The other hints are still resolved."""

    def remind(ctx: Context, day: date, **labels: str) -> None: ...

    assert Signature(remind, task="remind").parameters == {"day": date}


def test_a_provider_may_return_an_unknown_type() -> None:
    """Only its parameters matter."""

    def database() -> Connection:
        raise NotImplementedError

    def save(day: date, db: Annotated[object, Depends(database)]) -> None: ...

    assert Signature(save, task="save").parameters == {"day": date}


def test_a_step_keeps_its_return_type_beside_an_unknown_one() -> None:
    """Without a codec, its result would be refused."""

    def last_order(db: Connection) -> date:
        raise NotImplementedError

    assert codec_of(last_order) is not None
