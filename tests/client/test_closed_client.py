"""A closed client opens no new connections, whichever feature is used first."""

from __future__ import annotations

import pytest

import coordq
from coordq.errors import ClientClosed

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("feature", ["consensus", "gossip", "plans"])
async def test_a_feature_with_its_own_connections_is_refused(feature: str) -> None:
    """Nothing would close them, and they would start a stopped embedded server again."""
    with coordq.connect("fake://") as client:
        pass
    async with coordq.connect_async("fake://") as async_client:
        pass

    for closed in (client, async_client):
        with pytest.raises(ClientClosed):
            getattr(closed, feature)
