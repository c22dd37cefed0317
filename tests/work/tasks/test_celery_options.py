"""What is said to those who use an option of Celery."""

import pytest

from coordq import TaskOptions
from coordq.errors import InvalidOption


@pytest.mark.parametrize(
    ("option", "advice"),
    [("base", "coordq.Middleware"), ("bind", "ctx: Context"), ("time_limit", "use 'timeout'")],
)
def test_an_option_of_celery_is_translated(option: str, advice: str) -> None:
    """The most similar names, `id` and `limits`, mean something else."""
    with pytest.raises(InvalidOption, match=advice):
        TaskOptions().merge(**{option: 1})
