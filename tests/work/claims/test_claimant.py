"""Which tasks and leases an agent outside workers may ask for, and when it counts as active."""

from __future__ import annotations

from datetime import timedelta

import pytest

import coordq
from coordq.engine import agent_keys, keys
from coordq.engine.async_engine import open_async_engine
from coordq.errors import InvalidOption
from coordq.work.claims.calls import Claimant
from coordq.work.claims.claim_next import active_claimants
from coordq.work.claims.model import check_lease


def test_a_lease_lasts_from_a_tenth_of_a_second_to_twelve_hours() -> None:
    """The error message promises both ends."""
    assert check_lease(0.1) == 100
    assert check_lease(timedelta(hours=12)) == 43_200_000
    for lease in (0.099, 43_200.001, timedelta(days=1, seconds=5)):
        with pytest.raises(InvalidOption):
            check_lease(lease)


@pytest.mark.parametrize(
    ("role", "names", "served"),
    [("", (), ["a", "b"]), ("r", (), ["a@r", "b@r"]), ("r", ("a",), ["a", "a@r"])],
)
def test_role_and_names_select_the_routes(
    role: str, names: tuple[str, ...], served: list[str]
) -> None:
    """An agent that states only a role must not take the ordinary tasks of workers."""
    claimant = Claimant("ada", role, (), names, ("default",), 1000)
    routes = ["a", "b", "a@r", "b@r", "a@other", "coordq.verdict"]
    assert [route for route in routes if claimant.serves(route)] == served


async def test_a_claimant_stays_active_while_it_holds_a_task(url: str) -> None:
    """An agent that is busy asks for no tasks, and `coordq why` must still count on it."""
    async with await open_async_engine(url) as engine:
        with coordq.connect(url) as client:
            client.tasks.enqueue("a")
            assert client.tasks.claim(me="busy", lease=600) is not None
            assert client.tasks.claim(me="gone") is None
            key = agent_keys.external_claimants(keys.root(engine.namespace, 0))
            for member in await engine.execute(0, "ZRANGE", key, 0, -1):
                await engine.execute(0, "ZINCRBY", key, -61_000, member)
            assert client.tasks.claim(me="idle") is None
        assert {claimant.name for claimant in await active_claimants(engine)} == {"busy", "idle"}
