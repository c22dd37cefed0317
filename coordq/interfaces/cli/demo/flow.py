"""The flow of the audit demo: measure all files, analyze the complex ones, and make a report."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from coordq.engine.call import chunks
from coordq.work.flows.flow import Flow
from coordq.work.flows.step import Step

FILES_PER_SUMMARY: Final = 100
COMPLEX: Final = 25
"""Files with a function of at least this complexity are analyzed in detail."""


def audit_flow(files: Sequence[Path]) -> Flow:
    """The flow that `coordq demo` runs. Its tasks are in workers/audit.py."""
    flow = Flow("audit", description=f"{len(files):,} files, map and reduce", ttl=3600)
    summaries = [_summarize(flow, part) for part in chunks(files, FILES_PER_SUMMARY)]
    flow.join("audit_report", summaries, into="summaries", key="report")
    return flow


def _summarize(flow: Flow, files: Sequence[Path]) -> Step:
    """Measure some files and add up their metrics. Files that fail are counted as missing."""
    audits = [_audit(flow, file) for file in files]
    details = [_analyze(flow, audit, file) for audit, file in zip(audits, files, strict=True)]
    arguments = {"files": audits, "functions": details}
    return flow.task("audit_summary", arguments, if_failed="continue")


def _audit(flow: Flow, file: Path) -> Step:
    arguments = {"path": str(file)}
    return flow.task("audit_file", arguments, fallback=("audit_text", arguments))


def _analyze(flow: Flow, audit: Step, file: Path) -> Step:
    condition = f"most_complex.complexity >= {COMPLEX}"
    arguments = {"path": str(file)}
    return flow.task("audit_functions", arguments, after=audit, when=condition, if_failed="skip")
