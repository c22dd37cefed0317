"""Conflicts as Redis stores them: JSON, with long values cut."""

from __future__ import annotations

import json
from hashlib import blake2b
from typing import Any, Final

from coordq.base.json_fields import read_json
from coordq.base.untrusted_data import check_shape
from coordq.coordination.plans.crdt.model import PlanConflict

VALUE_MAX: Final = 1000
"""A value whose JSON has more characters is stored as text, cut to so many."""
_SHAPE: Final = dict.fromkeys(("id", "kind", "item", "field", "kept_by", "lost_by"), str)


def write_conflict(conflict: PlanConflict) -> tuple[str, str]:
    """Returns a short hash of its id, and its JSON."""
    fields = conflict.to_json()
    fields |= {name: _cut(fields[name]) for name in ("kept", "lost")}
    short_id = blake2b(conflict.id.encode(), digest_size=7).hexdigest()
    return short_id, json.dumps(fields, separators=(",", ":"))


def _cut(value: Any) -> Any:
    text = value if isinstance(value, str) else json.dumps(value)
    return value if len(text) <= VALUE_MAX else text[:VALUE_MAX] + "..."


def read_conflict(text: bytes) -> PlanConflict:
    """Reads what `write_conflict` wrote. Raises one of READ_ERRORS."""
    return PlanConflict(**check_shape(read_json(text), {**_SHAPE, "at_ms": int}))
