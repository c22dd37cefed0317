from pathlib import Path

import pytest

from coordq.testing import check_replay
from refunds import agent


@pytest.mark.parametrize("journal", sorted(Path("journals").glob("*.json")), ids=str)
def test_old_tasks_can_go_on(journal: Path) -> None:
    check_replay(journal, agent)
