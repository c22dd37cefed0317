"""The parts of coordq that load on first use. A template loads them once for all its forks."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from importlib import import_module
from typing import Final

from coordq.engine import scripts
from coordq.errors import CoordqError

LAZY_MODULES: Final = (
    "uvloop",
    "pydantic_core",
    "coordq.client",
    "coordq._sync.client",
    "coordq.engine.sync_engine",
    "coordq.work.worker.child.backend.context_backend",
)
"""Modules that are imported once before forking, so that forked processes start faster.

The list need not be complete.
"""
TRACING_MODULES: Final = (
    "coordq.integrations.opentelemetry",
    "opentelemetry.sdk.trace.export",
    "opentelemetry.exporter.otlp.proto.http.trace_exporter",
)
SCRIPTS: Final = (
    "catalog/declare",
    "catalog/register_names",
    "catalog/register_worker",
    "engine/check_rights",
    "journal/append",
    "tasks/claim",
    "tasks/enqueue",
    "tasks/finish",
    "tasks/register_code_version",
)
"""Lua scripts that are loaded once before forking, because most forked processes need them."""


def load_lazy_modules(more_modules: Sequence[str] = ()) -> None:
    """Imports `LAZY_MODULES` and `more_modules`, and links `SCRIPTS`."""
    for module in (*LAZY_MODULES, *more_modules):
        # The module may belong to an extra that is not installed.
        with suppress(ImportError, CoordqError):
            import_module(module)
    for name in SCRIPTS:
        scripts.load(name)


def load_pydantic() -> None:
    """Does the work that the application's first pydantic model would do in each fork."""
    from importlib.metadata import entry_points

    from pydantic import BaseModel, Field, TypeAdapter  # noqa: F401 - each import loads modules

    # The first schema searches all installed packages for plugins, and imports them. A plugin may
    # start threads or depend on the application, so only an empty search is done for all forks.
    if not entry_points(group="pydantic"):
        TypeAdapter(int)
