"""A module is patched when the application imports it."""

from __future__ import annotations

import importlib
import sys
from pathlib import Path

import pytest

from coordq.base.import_hooks import when_imported


def test_each_hook_for_a_module_is_called(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rehearsal and `durable_models` both wait for httpx."""
    (tmp_path / "hooked_twice.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", sys.meta_path.copy())
    called = []
    when_imported("hooked_twice", lambda _: called.append("first"))
    when_imported("hooked_twice", lambda _: called.append("second"))

    importlib.import_module("hooked_twice")

    assert called == ["first", "second"]
