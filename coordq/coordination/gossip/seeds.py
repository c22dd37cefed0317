"""Finds the gossip addresses of supervisors and workers in Redis."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from contextlib import suppress

from coordq.base.addresses import parse_seeds
from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import READ_ERRORS
from coordq.engine import keys
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.call import chunks


async def find_seeds(engine: AsyncEngine, *, limit: int = 1000) -> dict[str, str]:
    """Returns the gossip addresses of supervisors and workers, keyed by name.

    Only the `limit` most recently seen are included.
    """
    root = keys.root(engine.namespace, 0)
    addresses = {}
    for index, key_of in ((keys.supervisors, keys.supervisor), (keys.workers, keys.worker)):
        listed = await engine.execute_text(0, "ZREVRANGE", index(root), 0, limit - 1)
        for names in chunks(listed, 100):
            infos = await engine.execute(0, "MGET", *(key_of(root, name) for name in names))
            for name, info in zip(names, infos, strict=True):
                # Skip processes whose gossip address is missing or invalid.
                with suppress(*READ_ERRORS):
                    advertised = read_json(info or b"{}")["gossip"]
                    (address,) = parse_seeds(advertised)
                    addresses[name] = address
    return addresses
