"""Invalid options of causal order are refused before anything is sent."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from coordq import CausalContext, Client, connect, new_id
from coordq.errors import CoordqError


@pytest.fixture
def client(redis_url: str, namespace: str) -> Iterator[Client]:
    """A client of its own namespace."""
    with connect(redis_url, namespace=namespace) as client:
        yield client


WRONG: list[tuple[str, Callable[[Client], Any]]] = [
    ("invalid-option", lambda c: c.bus.subscribe("t", order="total")),
    ("invalid-option", lambda c: c.bus.subscribe("t", order=True)),  # type: ignore[arg-type]
    ("invalid-option", lambda c: c.bus.subscribe("t", order="causal", ordered=True)),
    ("invalid-option", lambda c: c.bus.subscribe("t", causal_timeout=1)),
    ("invalid-option", lambda c: c.bus.subscribe("t", causal_buffer_size=1)),
    ("invalid-option", lambda c: c.bus.subscribe("t", causal=CausalContext())),
    ("invalid-option", lambda c: c.bus.subscribe("t", order="causal", causal_buffer_size=0)),
    ("invalid-option", lambda c: c.bus.subscribe("t", order="causal", causal_buffer_size=10_001)),
    ("invalid-option", lambda c: c.bus.subscribe("t", order="causal", causal_buffer_size=True)),
    ("invalid-option", lambda c: c.bus.subscribe("t", order="causal", causal="ada")),  # type: ignore[arg-type]
    ("invalid-time", lambda c: c.bus.subscribe("t", order="causal", causal_timeout=-1)),
    ("invalid-time", lambda c: c.bus.subscribe("t", order="causal", causal_timeout=3601)),
    ("invalid-time", lambda c: c.bus.subscribe("t", order="causal", causal_timeout="long")),
    ("invalid-option", lambda c: c.bus.publish("t", 1, causal="ada")),  # type: ignore[arg-type]
    ("invalid-option", lambda c: c.bus.publish_many([("t", 1)], causal=1)),  # type: ignore[arg-type]
    ("invalid-message", lambda c: c.bus.publish_many([("t", 1, {"causal": CausalContext()})])),
    (
        "invalid-option",
        lambda c: c.bus.publish("t", 1, id=new_id(), once=True, causal=CausalContext()),
    ),
    ("invalid-message", lambda _: CausalContext().saw("what?")),  # type: ignore[arg-type]
    ("invalid-message", lambda _: CausalContext().saw(None)),  # type: ignore[arg-type]
]


@pytest.mark.parametrize(
    ("code", "wrong"), WRONG, ids=[f"{n}-{code}" for n, (code, _) in enumerate(WRONG)]
)
def test_invalid_options_are_refused(
    client: Client, code: str, wrong: Callable[[Client], Any]
) -> None:
    """The error has a code, and no group is created."""
    with pytest.raises(CoordqError) as refused:
        wrong(client)

    assert refused.value.code == code
    assert len(str(refused.value)) > 20
    assert client.bus.groups() == []
