"""Reports of the leader's services, kept in Redis for clients to read."""

from __future__ import annotations

import json
from typing import Any, Final

from coordq.engine.call import Call
from coordq.json_fields import parse_object

REPORTS: Final = ("fleet", "rates", "services")
"""Written by the worker monitor, the metrics aggregator, and the leader about all its services."""


def set_leader_report(epoch: int, name: str, facts: dict[str, Any], ttl_ms: int) -> Call[None]:
    """Publish the report of a service, which replaces its last one and expires after `ttl_ms`.

    Raises StaleEpoch.
    """
    text = json.dumps(facts, separators=(",", ":"))
    return Call("fleet/set_leader_report", 0, (epoch, name, text, ttl_ms), lambda _: None)


def get_leader_reports(*names: str) -> Call[dict[str, dict[str, Any]]]:
    """The current reports by name; without names, all. Expired reports are missing."""
    wanted = names or REPORTS

    def read(reply: Any) -> dict[str, dict[str, Any]]:
        pairs = zip(wanted, reply, strict=True)
        return {name: parse_object(text) for name, text in pairs if text is not None}

    return Call("fleet/get_leader_reports", 0, wanted, read)
