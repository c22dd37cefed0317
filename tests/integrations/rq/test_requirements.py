"""A worker starts only with a release of rq that it knows, and that uses the same keys."""

from __future__ import annotations

from importlib import metadata

import pytest

from coordq.errors import InvalidSetting
from coordq.integrations.rq.requirements import check_rq_installed


@pytest.mark.parametrize("version", ["2.11.9", "4.0.0", "unknown"])
def test_other_releases_are_refused(monkeypatch: pytest.MonkeyPatch, version: str) -> None:
    """The worker relies on RQ's internals, which may differ in a release that it does not know."""
    monkeypatch.setattr(metadata, "version", lambda _: "2.12.0")
    check_rq_installed()

    monkeypatch.setattr(metadata, "version", lambda _: version)
    with pytest.raises(InvalidSetting, match="coordq needs rq>="):
        check_rq_installed()


def test_a_prefix_that_rq_does_not_use_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands would look for the jobs under other keys."""
    monkeypatch.setenv("RQ_KEY_PREFIX", "shop")
    with pytest.raises(InvalidSetting, match="ignores it"):
        check_rq_installed()
