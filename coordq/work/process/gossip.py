"""Connects a worker or supervisor to the gossip protocol.

The protocol's implementation is imported only if `--gossip` is given.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from coordq.base import features
from coordq.base.settings import get as get_setting
from coordq.engine.async_engine import AsyncEngine
from coordq.errors import InvalidOption, InvalidSetting

if TYPE_CHECKING:
    from coordq.coordination.gossip.model import GossipEvent
    from coordq.fleet.supervisor.settings import SupervisorSettings
    from coordq.work.worker.settings import WorkerSettings

SLOWDOWN_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class GossipStatus:
    """The status that a process reports to the other gossip members."""

    cut_off: bool
    """Whether the process has been unable to reach Redis for too long."""
    load: float | None = None
    """The fraction of the worker's slots that are busy."""
    capabilities: Iterable[str] = ()


class ProcessGossip:
    """A process's gossip member. This base class does nothing, and is used when gossip is off."""

    @property
    def info(self) -> dict[str, str]:
        """The fields that the process stores in Redis so that other members can find it."""
        return {}

    def running(self, engine: AsyncEngine) -> AbstractAsyncContextManager[None]:
        """Returns a context manager, inside which the process takes part in gossip."""
        return nullcontext()

    def publish(self, status: Callable[[], GossipStatus]) -> None:
        """Periodically sends the result of `status()` to the other members."""

    def events(self, *, from_start: bool) -> list[GossipEvent]:
        """Returns the events since the last call.

        With `from_start`, returns one event per live member instead.
        """
        return []


def gossip_slowdown(default: float = 1) -> float:
    """Returns the multiplier for all gossip intervals and timeouts. Raises InvalidSetting."""
    value = get_setting("GOSSIP_SLOWDOWN") or default
    with suppress(ValueError):
        if 1 <= float(value) <= SLOWDOWN_MAX:
            return float(value)
    raise InvalidSetting(
        f"COORDQ_GOSSIP_SLOWDOWN is {value!r:.40}. Give a number from 1 to {SLOWDOWN_MAX}, the "
        "same for all members."
    )


def process_gossip(
    settings: WorkerSettings | SupervisorSettings, *, name: str, kind: str
) -> ProcessGossip:
    """Returns the gossip member for these settings. Raises InvalidOption."""
    if settings.gossip:
        with features.loading:
            from coordq.coordination.gossip.services import ProcessMember
        return ProcessMember(settings, name=name, kind=kind)
    if settings.gossip_seeds or settings.gossip_advertise:
        raise InvalidOption(
            "--gossip-seeds and --gossip-advertise need an address to gossip on: add "
            "--gossip HOST:PORT.",
            option="gossip",
        )
    return ProcessGossip()
