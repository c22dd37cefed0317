"""Lists the tasks of a shard that a test drives by its scripts."""

from coordq.work.tasks.listing._sync.search import TaskSearch
from coordq.work.tasks.listing.model import Selection, TaskPage
from coordq.work.tasks.model import TaskState
from tests.work.shard_client import ShardClient


def listed(
    shard: ShardClient,
    state: TaskState,
    *,
    queue: str = "",
    limit: int = 100,
    cursor: str | None = None,
) -> TaskPage:
    """A page of the tasks in a state."""
    return TaskSearch(shard.engine, Selection(state, queue)).page(limit, cursor)
