"""Supervisor processes for tests, on a real Redis."""

from __future__ import annotations

import json
import re
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Any

from coordq.fleet.supervisor.settings import SupervisorSettings
from tests.work.worker.process_tree import ProcessTree

_RUN = """
import json, sys
from coordq.fleet.supervisor.settings import SupervisorSettings
from coordq.fleet.supervisor.supervisor import run_supervisor
sys.exit(run_supervisor(SupervisorSettings(**json.loads(sys.argv[1]))))
"""
LEADS = "leads with epoch"


class SupervisorProcess(ProcessTree):
    """One supervisor. Use it as a context manager, which waits until it leads or stands by."""

    ready_text = "with epoch"

    def __init__(self, folder: Path, url: str, namespace: str, **settings: Any) -> None:
        super().__init__(folder)
        self.settings = SupervisorSettings(url=url, namespace=namespace, **settings)

    def command(self) -> list[str]:
        return [sys.executable, "-c", _RUN, json.dumps(asdict(self.settings))]

    @property
    def name(self) -> str:
        """Return its name in Redis."""
        found = re.search(r"supervisor (\S+) started: pid", self.log())
        assert found is not None, self.log()
        return found[1]

    def epochs(self) -> list[int]:
        """Return the epochs with which it has led, in order."""
        return [
            int(epoch) for epoch in re.findall(rf"{self.name} leads with epoch (\d+)", self.log())
        ]

    def wait_until_it_leads(self, *, times: int = 1, within: float = 60) -> int:
        """Wait until it has been elected that many times, and return the last epoch."""
        self.wait_for(f"{self.name} {LEADS}", times=times, within=within)
        return self.epochs()[-1]
