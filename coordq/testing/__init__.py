"""For the tests of an application: a context for handlers, and ways to run tasks in the test."""

from coordq.testing.fake_context import FakeContext
from coordq.testing.in_process_worker import InProcessWorker, run_burst
from coordq.testing.inline_runner import InlineRunner
from coordq.testing.replay import check_replay, check_replay_async
from coordq.work.tasks.journal.saved_journal import SavedJournal

__all__ = [
    "FakeContext",
    "InProcessWorker",
    "InlineRunner",
    "SavedJournal",
    "check_replay",
    "check_replay_async",
    "run_burst",
]
