"""A module is patched when the application imports it."""

from __future__ import annotations

import importlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from coordq.base.import_hooks import once, when_imported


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


def test_threads_that_install_a_patch_at_the_same_time_apply_it_once() -> None:
    """LangGraph was patched twice, which gave the nodes keys that no other worker had."""
    calls = []
    has_second_call = threading.Event()

    @once
    def install() -> None:
        calls.append(1)
        if len(calls) > 1:
            has_second_call.set()
        has_second_call.wait(0.2)

    with ThreadPoolExecutor(2) as pool:
        for call in [pool.submit(install), pool.submit(install)]:
            call.result()

    assert calls == [1]
