# Generated from ../leader_term.py by scripts/generate_sync_client.py: do not edit.
"""The term of an elected leader."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import Final

from coordq.base import clock
from coordq.coordination.consensus._sync.runner import ConsensusRunner
from coordq.coordination.consensus.arguments import deadline_after
from coordq.coordination.consensus.election.campaign import LeaderLease
from coordq.engine.sync_concurrency import sleep
from coordq.errors import ClientClosed

CHECK_EVERY_S: Final = 0.05
"""How soon a waiter notices a resignation or a suspend. It notices an expiry at once."""


class LeaderTerm:
    """The time in which one candidate leads. Made by `client.consensus.lead`."""

    def __init__(self, runner: ConsensusRunner, token: object, lease: LeaderLease) -> None:
        self._runner, self._token, self._lease = runner, token, lease

    @property
    def epoch(self) -> int:
        """The fencing token: greater than that of each earlier term of this election."""
        return self._lease.epoch

    @property
    def is_valid(self) -> bool:
        """Whether this process leads now, by its own clock, without a request. False is final.

        A process can be paused right after it has asked. So send `epoch` with each write, and let
        the receiver refuse an epoch below the highest that it has seen.
        """
        return self._lease.is_valid

    @property
    def remaining(self) -> float:
        """Seconds for which the term stays valid if no more renewals get through."""
        return self._lease.remaining_s

    def __bool__(self) -> bool:
        return self.is_valid

    def __repr__(self) -> str:
        return f"<term with epoch {self.epoch}, valid for {self.remaining:.3f} s>"

    def wait_until_lost(self, timeout: float | timedelta | None = None) -> bool:
        """Waits for the end of the term; returns False if it is valid after `timeout` seconds."""
        deadline = deadline_after(timeout)
        while (left_s := min(self.remaining, deadline - clock.monotonic())) > 0:
            sleep(min(left_s, CHECK_EVERY_S))
        return not self.is_valid

    def resign(self) -> None:
        """Ends the term. The next candidate leads at once, or after a lease if no store answers."""
        self._lease.end()
        with suppress(ClientClosed):
            self._runner.run(lambda stores: stores.resign(self._token))
