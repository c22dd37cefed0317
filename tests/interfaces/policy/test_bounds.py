"""Both sides of each bound on what one request may bring."""

from __future__ import annotations

from typing import Any

import pytest

from coordq.errors import PayloadTooLarge
from coordq.interfaces.policy.nesting import PATH_BYTES_MAX, check_nesting


def test_json_is_bounded_in_its_depth_and_in_the_length_of_its_paths() -> None:
    """The check of a long key above a long list would take gigabytes."""
    deepest: Any = 0
    for level in range(200):
        deepest = [deepest] if level % 2 else {"in": deepest}
    # Each level adds eight bytes, so the list and its 1,023 values leave room for eight more.
    long_paths = {"k" * (PATH_BYTES_MAX // 1024 - 16): [0] * 1023}

    for fitting in (deepest, long_paths | {"": 0}):
        check_nesting(fitting)
    for too_much in ([deepest], long_paths | {"x": 0}):
        with pytest.raises(PayloadTooLarge):
            check_nesting(too_much)
