"""Reports errors of commands: a sentence with a stable code on stderr, and an exit code."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import click

from coordq.base import settings
from coordq.base.terminal import continued_lines, traceback_lines
from coordq.errors import CoordqError
from coordq.interfaces.cli.views.table import print_text
from coordq.interfaces.text_format import json_text

INTERRUPTED = 130


def wants_json(args: Sequence[str]) -> bool:
    """Returns whether errors should be printed as JSON.

    This scans the raw arguments for --json, so it works even if Click cannot parse them.
    """
    options = args[: args.index("--")] if "--" in args else args
    setting = (settings.get("JSON") or "").lower()
    return "--json" in options or setting in {"1", "true", "yes", "on", "t", "y"}


def report(error: Exception, *, as_json: bool) -> int:
    """Print an error to stderr, and return its exit code."""
    if settings.get("DEBUG") and not isinstance(error, click.ClickException | click.Abort):
        print_text(*traceback_lines(error), err=True)
    match error:
        case click.Abort():
            return 1 if isinstance(error.__cause__, EOFError) else INTERRUPTED
        case click.UsageError():
            return _report_usage(error, as_json=as_json)
        case click.ClickException():
            return _print("failed", error.format_message(), error.exit_code, as_json=as_json)
        case CoordqError():
            return _print(error.code, str(error), error.exit_code, error.facts, as_json=as_json)
        case _:
            message = f"{type(error).__name__}: {error}"
            if not settings.get("DEBUG"):
                message += ". Set COORDQ_DEBUG=1 to see the traceback"
            code = "os-error" if isinstance(error, OSError) else "bug"
            return _print(code, message, 1, as_json=as_json)


def _report_usage(error: click.UsageError, *, as_json: bool) -> int:
    # Click 8.1 has no NoArgsIsHelpError, and prints the help itself.
    is_help = isinstance(error, getattr(click.exceptions, "NoArgsIsHelpError", ()))
    if is_help and not as_json:
        print_text(*error.format_message().split("\n"), err=True)
        return error.exit_code
    message = error.format_message()
    if error.ctx is not None:
        period = "" if message.endswith((".", "?", ".)", "?)")) else "."
        message += f"{period} Try: {error.ctx.command_path} -h"
    return _print("usage", message, error.exit_code, as_json=as_json)


def _print(
    code: str, message: str, exit_code: int, facts: dict[str, Any] | None = None, *, as_json: bool
) -> int:
    sys.stdout.flush()
    if as_json:
        details = {**(facts or {}), "code": code, "message": message}
        print_text(json_text({"error": {"code": code, "message": message, **details}}), err=True)
    else:
        print_text(*continued_lines(f"coordq: {message} (code: {code})"), err=True)
    return exit_code
