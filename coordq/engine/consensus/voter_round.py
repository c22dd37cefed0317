"""Collects the replies of several voters to one request."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar

from coordq.clock import monotonic
from coordq.engine.call import Argument
from coordq.engine.consensus.voter_connection import (
    SILENCE_MAX_S,
    RequestNotSent,
    VoterConnection,
    wait_for_event,
)
from coordq.errors import CoordqError, StoreFull, UnrecognizedData
from coordq.stored_data import READ_ERRORS

T = TypeVar("T")
ROUND_TIMEOUT_MIN_S: Final = 0.5


class RequestRejected(Exception):
    """The voter has promised a higher ballot, or has a newer configuration."""


class WrongVoterIdentity(Exception):
    """The server is not the voter that the configuration names."""


class VoterRound(Generic[T]):
    """The replies so far, by voter. Late ones are still added.

    read: returns the result in a reply, or raises RequestRejected or WrongVoterIdentity.
    """

    def __init__(self, read: Callable[[str, Any], T]) -> None:
        self.results: dict[str, T] = {}
        self.errors: dict[str, Exception] = {}
        self.pending: dict[str, VoterConnection] = {}
        self.addresses: dict[str, str] = {}
        self._read = read
        self._began = monotonic()
        self._changed = asyncio.Event()

    def send(self, voter: str, connection: VoterConnection, script: str, *args: Argument) -> None:
        self.pending[voter] = connection
        self.addresses[voter] = connection.address
        connection.run(script, args, lambda reply: self._receive(voter, reply))

    def _receive(self, voter: str, reply: Any) -> None:
        address = self.pending.pop(voter).address
        self._changed.set()
        if isinstance(reply, Exception):
            self.errors[voter] = _translate(reply, address)
            return
        try:
            self.results[voter] = self._read(voter, reply)
        except (RequestRejected, WrongVoterIdentity, UnrecognizedData) as error:
            self.errors[voter] = error.with_traceback(None)
        except READ_ERRORS as error:
            self.errors[voter] = _unrecognized(error, address)

    async def wait(self, deadline: float, until: Callable[[], object] = lambda: False) -> None:
        """Waits until all have replied, `until()` is true, or the monotonic deadline has come."""
        while self.pending and not until() and monotonic() < deadline:
            await wait_for_event(self._changed, deadline)

    async def wait_unless_silent(self, deadline: float, until: Callable[[], object]) -> None:
        """Waits like `wait`, but only until it would help to send the request again.

        A repetition queues behind the first request, and adds to the load that made that one slow.
        It helps once the silent connections are replaced. It may also reach a voter that has
        failed: then the others may be overdue for only ROUND_TIMEOUT_MIN_S.
        """
        while self.pending and not until():
            overdue_at = max(voter.overdue_at for voter in self.pending.values())
            end = min(deadline, overdue_at + SILENCE_MAX_S)
            if self.errors:
                end = min(end, max(overdue_at, self._began) + ROUND_TIMEOUT_MIN_S)
            if monotonic() >= end:
                return
            await wait_for_event(self._changed, end)

    async def wait_unless_overdue(
        self, deadline: float, until: Callable[[], object] = lambda: False
    ) -> None:
        """Waits like `wait`, but only for voters whose reply is not overdue."""
        while self.pending and not until():
            end = min(deadline, max(voter.overdue_at for voter in self.pending.values()))
            if monotonic() >= end:
                return
            await wait_for_event(self._changed, end)

    def failed_with(self, *kinds: type[Exception]) -> set[str]:
        """Returns the voters with such an error."""
        return {voter for voter, error in self.errors.items() if isinstance(error, kinds)}

    def raise_lasting_error(self) -> None:
        """Raises an error that no retry cures, such as UnsafeServer, if a voter has one."""
        for error in self.errors.values():
            if isinstance(error, CoordqError):
                raise error.with_traceback(None)

    @property
    def had_no_effect(self) -> bool:
        """Whether it is certain that no voter has carried out the request, and that none will."""
        refused = self.failed_with(RequestNotSent, RequestRejected, WrongVoterIdentity, StoreFull)
        return len(refused) == len(self.addresses)

    def describe_failures(self) -> str:
        """Returns the address of each voter without a result, and why it has none."""
        return "; ".join(
            f"{address}: {self.errors.get(voter, 'no reply')}"
            for voter, address in self.addresses.items()
            if voter not in self.results
        )


def _translate(error: Exception, address: str) -> Exception:
    if "OOM command not allowed" in str(error):
        return StoreFull(f"The voter {address} has no memory left. Raise its maxmemory.")
    return _unrecognized(error, address) if "WRONGTYPE" in str(error) else error


def _unrecognized(error: Exception, address: str) -> UnrecognizedData:
    return UnrecognizedData(
        f"The voter {address} holds data that coordq did not write ({error!r:.200}). "
        "Replace it with `coordq consensus replace`."
    )
