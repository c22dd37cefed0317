"""RQ's worker with coordq's claims, in the process of the test, which takes each step by hand."""

from __future__ import annotations

from rq.job import Job

from coordq.integrations.rq.worker.claiming_worker import ClaimingWorker
from coordq.work.tasks.calls.claim import Claim


class SteppedWorker(ClaimingWorker):
    """It has no parent, so the test decides when a run is killed or a lease is lost."""

    @property
    def claim(self) -> Claim:
        """The claim of the job that it has taken."""
        assert self.claims.held is not None
        return self.claims.held

    def take(self) -> str:
        """Claims the next job, and returns the id of its task."""
        assert self.dequeue_job_and_maintain_ttl(None) is not None
        return self.claim.id

    def run(self) -> None:
        """Runs the job that it has taken."""
        assert self.job_run is not None
        self.execute_job(self.job_run.job, self.job_run.queue)

    def run_all(self) -> None:
        """Runs jobs until there is none."""
        while found := self.dequeue_job_and_maintain_ttl(None):
            self.execute_job(*found)

    def start(self) -> Job:
        """Writes RQ's records of a run that begins, without running the job."""
        assert self.job_run is not None
        self.prepare_execution(self.job_run.job)
        return self.job_run.job

    def crash(self) -> None:
        """Leaves what a killed process leaves, once its parent has given the claim back."""
        self.claims.release(crashed=True)
        self.job_run = self.execution = None
