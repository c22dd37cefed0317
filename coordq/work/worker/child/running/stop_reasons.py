"""The reasons for which a run is told to stop, and what each reason means for its task.

*Clean-up steps* are the steps that a stopped handler runs to undo its work; see
`replay/errors/cancellation.py`.

- `cancelled`: The task was cancelled. Its clean-up steps run. Any unknown reason means the same.
- `deadline`: The total timeout has passed. The task cleans up and becomes a dead letter.
- `timeout`: This attempt took too long, and has failed. The task cleans up if no retry follows.
- `suspended`: One of the handler's concurrent branches has to wait, so the whole task is suspended.
  It does not clean up now.
- `shutdown`: The worker is stopping. The task returns to its queue.
- `writes-lost`: Redis has lost one of the run's writes. The task returns to its queue.
- `lost`: The worker has lost the claim, or cannot renew its lease for a task that must run alone.
  The run has no outcome.

The last three reasons also interrupt any clean-up steps that are running.

Only `Execution` sets a run's reason. It also sets `ctx.cancelled`, and decides whether the handler
may clean up.
"""

from __future__ import annotations

from typing import Final

CANCELLED: Final = "cancelled"
DEADLINE: Final = "deadline"
TIMEOUT: Final = "timeout"
SUSPENDED: Final = "suspended"
SHUTDOWN: Final = "shutdown"
WRITES_LOST: Final = "writes-lost"
LOST: Final = "lost"

RELEASE_REASONS: Final = (SHUTDOWN, WRITES_LOST, LOST)
"""The stop reasons for which the task does not end, but continues in another run."""
