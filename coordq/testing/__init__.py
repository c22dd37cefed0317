"""Test helpers for applications: a fake context, and ways to run tasks inside a test."""

from coordq.testing.fake_context import FakeContext
from coordq.testing.in_process_worker import InProcessWorker, run_burst
from coordq.testing.inline_runner import InlineRunner
from coordq.testing.rehearsal.driver import rehearse
from coordq.testing.rehearsal.model import Finding, Rehearsal
from coordq.testing.replay import check_replay, check_replay_async
from coordq.work.journal.saved_journal import SavedJournal

__all__ = [
    "FakeContext",
    "Finding",
    "InProcessWorker",
    "InlineRunner",
    "Rehearsal",
    "SavedJournal",
    "check_replay",
    "check_replay_async",
    "rehearse",
    "run_burst",
]
