"""Workers delete expired flows, so that a fleet without a supervisor does not fill Redis."""

from __future__ import annotations

import pytest

import coordq
from coordq.errors import FlowNotFound
from coordq.work.worker.cleanup import delete_expired


async def test_all_expired_flows_are_deleted_and_no_other(url: str) -> None:
    """Also a flow of several pages."""
    async with coordq.connect_async(url) as client:
        ids = []
        for ttl, size in [(0, 300), (0, 1), (3600, 1)]:
            flow = coordq.Flow("report", ttl=ttl)
            flow.map("count", range(size), into="page")
            ids.append((await client.flows.run(flow)).id)
            await client.flows.cancel(ids[-1])

        await delete_expired(client.engine)

        for expired in ids[:2]:
            with pytest.raises(FlowNotFound):
                await client.flows.get(expired)
        assert (await client.flows.get(ids[2])).state == "cancelled"
