"""Which of RQ's tests run against our worker: all that name a worker, but for these."""

_NO_INTERMEDIATE_QUEUE = (
    "it expects a job that was taken to wait in RQ's intermediate list as queued; "
    "coordq's script takes it and marks it as started in one step"
)
_OTHER_HEARTBEATS = (
    "it counts the calls of a mock of `heartbeat` in RQ's loop for taking jobs, which ours "
    "replaces; test_crashes.py has real outages"
)

LEFT_OUT = {
    "test_spawn_worker.py": "coordq refuses SpawnWorker, since its jobs could not be fenced",
    "test_worker.py::TestWorker::test_heartbeat_survives_lost_connection": _OTHER_HEARTBEATS,
    "test_worker.py::TestWorker::test_heartbeat_survives_redis_timeout": _OTHER_HEARTBEATS,
    "test_worker.py::WorkerShutdownTestCase::test_work_horse_force_death": (
        "it expects process 1 to reap a killed orphan at once, and can fail with RQ's worker too"
    ),
    "test_queue.py::TestQueue::test_intermediate_queue": _NO_INTERMEDIATE_QUEUE,
    **{
        f"test_intermediate_queue.py::TestIntermediateQueue::{name}": _NO_INTERMEDIATE_QUEUE
        for name in (
            "test_cleanup_intermediate_queue",
            "test_cleanup_intermediate_queue_in_maintenance",
            "test_no_cleanup_while_in_started_queue",
        )
    },
}
"""Files and tests, as pytest names them, each with its reason; the same for both majors."""
