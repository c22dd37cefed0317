"""Which texts count as the same entry, also beside entries that are stored under an older ID."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from coordq import Client
from coordq.coordination.memory import calls
from coordq.coordination.memory.model import new_entry

FORCE = "Run git branch -D"
FORCE_ID_IN_0_5 = "1becd27f39c6f07918d3c04c70bea732"


def store_as_0_5(client: Client) -> None:
    client.engine.run(calls.add(replace(new_entry(FORCE), id=FORCE_ID_IN_0_5)))


@pytest.mark.parametrize(
    "texts",
    [("git branch -d", "git branch -D"), ("if a:\n  b()\n  c()", "if a:\n  b()\nc()")],
    ids=["case", "indentation"],
)
def test_texts_with_another_meaning_are_both_kept(client: Client, texts: tuple[str, str]) -> None:
    assert [client.memory.add(text).created for text in texts] == [True, True]
    assert {entry.content for entry in client.memory.search()} == set(texts)


def test_an_entry_of_0_5_keeps_its_id(client: Client) -> None:
    """It is not stored twice, and can still be changed in place."""
    store_as_0_5(client)

    again = client.memory.add(FORCE)
    changed = client.memory.supersede(FORCE_ID_IN_0_5, tags=["git"])
    counts = client.memory.import_([json.dumps({"content": FORCE})])

    assert (again.id, again.created, changed.id) == (FORCE_ID_IN_0_5, False, FORCE_ID_IN_0_5)
    assert counts["known"] == 1
    assert [(entry.count, entry.tags) for entry in client.memory.search()] == [(2, ("git",))]


def test_an_entry_of_0_5_does_not_swallow_its_text_in_lower_case(client: Client) -> None:
    store_as_0_5(client)

    assert [client.memory.add(FORCE.lower()).created for _ in range(2)] == [True, False]
    assert {entry.content for entry in client.memory.search()} == {FORCE, FORCE.lower()}


def test_an_export_of_0_5_is_imported_with_its_ids(client: Client) -> None:
    client.memory.import_([json.dumps({"id": FORCE_ID_IN_0_5, "content": FORCE})])

    assert client.memory.get(FORCE_ID_IN_0_5).content == FORCE
