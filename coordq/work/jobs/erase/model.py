"""Whose data an erase deletes, and what it reports."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from coordq.base.json_fields import JSONFields

REASON: Final = "erased"
"""The reason with which an erase cancels. It also replaces the reason of an earlier cancel."""
OUT_OF_REACH: Final = (
    "backups, Redis's snapshots and append-only file, and the free pages of a cold store",
    "log files, traces, exported files, and the disks of workers and judges",
    "copies in others' tasks, in shared plans and flows, in global memories or in your systems",
    "data that names no owner and expires by itself, such as signals to all tasks and votes",
)
"""What no erase can delete."""


@dataclass(frozen=True, slots=True)
class DataOwner:
    """The tenant or the job whose data is erased. The other field is ""."""

    tenant: str = ""
    job: str = ""

    def has(self, tenant: object, job: object) -> bool:
        """Returns whether data with this tenant and job belongs to the owner."""
        return tenant == self.tenant if self.tenant else job == self.job


@dataclass(frozen=True, slots=True)
class EraseReport(JSONFields):
    """What `job.erase` or `client.tenants.erase` has deleted, and what it could not."""

    JSON_PROPERTIES = ("is_complete",)

    deleted: Mapping[str, int]
    """How many things of each kind were deleted, such as `tasks`, `messages` or `memories`."""
    problems: tuple[str, ...]
    """What is left, and why. Remove the cause, and erase again."""
    out_of_reach: tuple[str, ...] = OUT_OF_REACH
    """The places that coordq cannot erase."""

    @property
    def is_complete(self) -> bool:
        """Whether there were no `problems`."""
        return not self.problems
