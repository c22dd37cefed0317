"""What a worker or supervisor asks of gossip. Without `--gossip`, the feature is not loaded."""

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
    """What a process says about itself."""

    cut_off: bool
    """Whether Redis has not answered it for too long."""
    load: float | None = None
    """The share of its slots that are busy."""
    capabilities: Iterable[str] = ()


class ProcessGossip:
    """The gossip member of a process. This base class stands for a process without one."""

    @property
    def info(self) -> dict[str, str]:
        """Its part of the process's info in Redis, by which others find it."""
        return {}

    def running(self, engine: AsyncEngine) -> AbstractAsyncContextManager[None]:
        """Returns a context manager, inside which the process takes part in gossip."""
        return nullcontext()

    def publish(self, status: Callable[[], GossipStatus]) -> None:
        """Keeps telling the other members what `status` returns."""

    def events(self, *, from_start: bool) -> list[GossipEvent]:
        """Returns the events since the last call, or with `from_start` one per live member."""
        return []


def gossip_slowdown(default: float = 1) -> float:
    """Returns the factor for all intervals and timeouts of gossip. Raises InvalidSetting."""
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
    """Returns the member that the settings ask for. Raises InvalidOption."""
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
