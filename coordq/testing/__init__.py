"""For the tests of an application: a context for handlers, and ways to run tasks in the test."""

from coordq.testing.fake_context import FakeContext
from coordq.testing.in_process_worker import InProcessWorker, run_burst
from coordq.testing.inline_runner import InlineRunner

__all__ = ["FakeContext", "InProcessWorker", "InlineRunner", "run_burst"]
