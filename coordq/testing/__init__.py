"""For the tests of an application: a context for handlers, and a worker in the test's process."""

from coordq.testing.fake_context import FakeContext
from coordq.testing.in_process_worker import InProcessWorker, run_burst

__all__ = ["FakeContext", "InProcessWorker", "run_burst"]
