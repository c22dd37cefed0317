"""Finds the browser for the tests and the pictures of the dashboard."""

from __future__ import annotations

import shutil


def find_chromium() -> str | None:
    """The Chromium on PATH. Its headless build is preferred, since it needs far less CPU time."""
    names = ("chromium-headless-shell", "chromium", "chromium-browser")
    return next(filter(None, map(shutil.which, names)), None)
