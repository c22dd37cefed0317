from collections.abc import Iterator

import pytest

from coordq.testing import InlineRunner


@pytest.fixture(scope="session", autouse=True)
def private_redis() -> Iterator[None]:
    with InlineRunner(eager=False):
        yield
