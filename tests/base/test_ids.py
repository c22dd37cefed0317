"""Ids are unique, and only they have UUIDs."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.base import ids
from coordq.errors import InvalidInput


def test_many_ids_of_one_millisecond_differ_and_ascend(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock may stand still, or have been set back."""
    ids.new_id()
    monkeypatch.setattr(ids, "redis_now_ms", lambda: 0)

    made = [ids.new_id() for _ in range(1100)]

    assert made == sorted(set(made))


@pytest.mark.parametrize("value", [7, "abc"])
def test_only_an_id_has_a_uuid(value: Any) -> None:
    """Any text of the right letters would give one that leads nowhere."""
    with pytest.raises(InvalidInput, match="is not an id"):
        ids.id_to_uuid(value)


def test_an_id_is_not_taken_for_its_uuid() -> None:
    """The caller has mixed up two columns."""
    with pytest.raises(InvalidInput, match="is not a UUID"):
        ids.uuid_to_id(ids.new_id())
