"""Reads what the server of a voter says about itself."""

from __future__ import annotations

from typing import Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from coordq.engine.consensus.store_url import StoreURL, split_address


def read_voter_info(url: StoreURL, address: str, *, timeout_s: float) -> dict[str, Any]:
    """Returns the fields of INFO; none if the server does not answer."""
    options: dict[str, Any] = {
        "username": url.username or None,
        "password": url.password or None,
        "socket_timeout": timeout_s,
        "socket_connect_timeout": timeout_s,
        "retry": Retry(NoBackoff(), 0),
        **({"ssl": True, "ssl_check_hostname": True, **url.tls_files} if url.tls else {}),
    }
    try:
        with redis.Redis(*split_address(address), **options) as server:
            info: Any = server.info()
    except redis.RedisError:
        return {}
    return dict(info)
