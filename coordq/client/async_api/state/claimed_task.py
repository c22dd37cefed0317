"""A task that an agent outside workers has claimed with `client.tasks.claim`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from coordq.client.async_api.base import AsyncAPIBase
from coordq.engine.async_engine import AsyncEngine
from coordq.json_fields import read_json
from coordq.progress import Progress, make_progress, read_progress
from coordq.work.queries import get_task

if TYPE_CHECKING:
    from coordq.client.async_api.state.memory import AsyncMemoryAPI
    from coordq.client.claims.held_claim import HeldClaim
    from coordq.state.memory.entry import MemoryEntry


class AsyncClaimedTask(AsyncAPIBase):
    """A task that the caller runs itself. Call `beat` or `progress` a few times in each lease.

    Every method raises TaskCancelled when the task was cancelled, and StaleClaim when the claim
    was taken back, has passed a timeout of its task, or has ended otherwise. Stop working then;
    nothing more has to be called. A repeated `finish`, `fail` or `release` has no second effect;
    one with another result, error or outcome raises StaleClaim, and the first stays.
    """

    def __init__(
        self, engine: AsyncEngine, held: HeldClaim, memory: Callable[[], AsyncMemoryAPI]
    ) -> None:
        super().__init__(engine)
        self._held = held
        self._memory = memory
        self.claim = held.claim
        """Its `spec` has the options of the task."""
        self.me = held.claimant
        self.id = held.claim.id
        self.name = held.claim.name
        self.args: dict[str, Any] = read_json(held.claim.args)
        """With the results of other tasks filled in."""
        self.attempt = held.claim.attempt
        """From 1."""
        self.fence = held.claim.fence
        """Greater with each claim: a resource that remembers it can refuse an earlier holder."""
        self.token = held.token
        """Names the claim for `client.tasks.claimed`, `coordq task beat` and `finish`."""

    @property
    def memory(self) -> AsyncMemoryAPI:
        """`client.memory` with `me` as author. Searches include the scope of that agent."""
        return self._memory().using(me=self.me)

    async def beat(self, lease: float | timedelta | None = None) -> None:
        """Renews the lease. lease: seconds from now, this time only; by default as claimed."""
        await self._run(self._held.beat(lease))

    async def progress(
        self,
        done: float,
        total: float | None = None,
        message: str = "",
        *,
        unit: str = "",
        blockers: Collection[str] = (),
        remaining: float | timedelta | None = None,
    ) -> list[MemoryEntry]:
        """Reports progress as `ctx.progress` does, and renews the lease.

        Returns what may help against the blockers, see `client.memory.solutions`.
        Raises InvalidInput, and RedisFull after the lease was renewed.
        """
        report = make_progress(
            done, total, message, unit=unit, blockers=blockers, remaining=remaining
        )
        await self._run(self._held.report(report))
        return await self.memory._for_blockers(report.blockers) if report.blockers else []  # noqa: SLF001

    async def blocked(self, *blockers: str) -> list[MemoryEntry]:
        """Reports blockers like `progress`, and keeps the rest of the last report."""
        details = await self._engine.run(get_task(self.id))
        last = read_progress(details.task.progress) or Progress(0)
        return await self.progress(
            last.done, last.total, last.message, unit=last.unit, blockers=blockers
        )

    async def finish(self, result: Any = None, *, cost: float | None = None) -> None:
        """Ends the task with a result: JSON of up to 1 MiB.

        cost: what the run has spent, in units of budgets. Default: the cost that the task declared.

        Raises InvalidInput (invalid-value), PayloadTooLarge and InvalidInput (invalid-limit); the
        claim is then still held.
        """
        await self._run(self._held.finish(result, cost))

    async def fail(
        self,
        error: str | BaseException,
        *,
        retry: bool = True,
        delay: float | timedelta | None = None,
        cost: float | None = None,
    ) -> bool:
        """Ends this attempt with an error. Returns whether the task is retried.

        It becomes a dead letter after its last attempt, or with retry=False.
        delay: seconds until the retry. Default: by the task's backoff. cost: as for `finish`.
        """
        return await self._run(self._held.fail(error, retry=retry, delay=delay, cost=cost))

    async def release(self, delay: float | timedelta = 0) -> None:
        """Gives the task back without spending an attempt: at once, or after `delay` seconds."""
        await self._run(self._held.release(delay))

    def to_json(self) -> dict[str, Any]:
        """Returns what `coordq task claim --json` prints."""
        spec = self.claim.spec
        return {
            "token": self.token,
            "id": self.id,
            "name": self.name,
            "queue": spec.queue,
            "attempt": self.attempt,
            "fence": self.fence,
            "me": self.me,
            "lease_ms": self._held.lease_ms,
            "timeout_ms": spec.timeout_ms or None,
            "headers": spec.headers,
            "args": self.args,
        }

    def __repr__(self) -> str:
        return f"AsyncClaimedTask({self.id!r}, me={self.me!r})"
