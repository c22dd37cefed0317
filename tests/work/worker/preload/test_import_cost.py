"""When a worker suggests `--preload`."""

from __future__ import annotations

import pytest

from coordq.work.worker.preload.import_cost import ImportCost


def test_only_repeated_imports_get_the_hint_and_only_once(caplog: pytest.LogCaptureFixture) -> None:
    """A slow start, or the replacement of one child, is no reason to change anything."""
    cost = ImportCost(expected=2)
    hints = []
    for _ in range(6):
        cost.add(600)
        hints.append(caplog.text.count("--preload"))

    assert hints == [0, 0, 0, 1, 1, 1]
