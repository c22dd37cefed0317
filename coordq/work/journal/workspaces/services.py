"""What a worker does for workspaces in the background."""

from __future__ import annotations

import asyncio
from typing import Final

from coordq.work.journal.workspaces.private_folder import remove_abandoned

SWEEP_EVERY_S: Final = 60.0


async def sweep_workspaces() -> None:
    """Removes the workspaces of dead workers, at once and then regularly, until cancelled."""
    while True:
        await asyncio.to_thread(remove_abandoned)
        await asyncio.sleep(SWEEP_EVERY_S)
