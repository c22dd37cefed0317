"""Creates pydantic TypeAdapters, even while freezegun has replaced the date classes."""

from __future__ import annotations

import datetime as dt
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, Final

from coordq.base.process_local import ProcessLock

_swapping: Final = ProcessLock(reentrant=True)


def make_adapter(hint: Any, **options: Any) -> Any:
    """Returns `TypeAdapter(hint, **options)`, and imports pydantic when it is first needed."""
    freezegun = sys.modules.get("freezegun.api")
    with _real_date_classes(freezegun) if freezegun else nullcontext():
        from pydantic import TypeAdapter

        return TypeAdapter(hint, **options)


@contextmanager
def _real_date_classes(freezegun: Any) -> Iterator[None]:
    """Temporarily replaces freezegun's fake `date` and `datetime` classes with the real ones.

    pydantic is imported on first use, often in a test that has frozen time. It recognizes these
    classes by identity. If it saw the fakes during its import, it would reject real dates from then
    on.
    """
    from pydantic_core import core_schema

    # Make pydantic accept freezegun's fake classes too. If a `date` or `datetime` hint was
    # evaluated while time was frozen, it refers to a fake class.
    freezegun.FakeDate.__get_pydantic_core_schema__ = lambda *_: core_schema.date_schema()
    freezegun.FakeDatetime.__get_pydantic_core_schema__ = lambda *_: core_schema.datetime_schema()
    with _swapping:
        vars(dt).update(date=freezegun.real_date, datetime=freezegun.real_datetime)
        try:
            yield
        finally:
            # Reinstall the fakes only if time is still frozen; another thread may have unfrozen it.
            if freezegun.freeze_factories:
                vars(dt).update(date=freezegun.FakeDate, datetime=freezegun.FakeDatetime)
