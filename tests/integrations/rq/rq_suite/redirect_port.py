"""Once this is imported, connections to Redis's default port go to RQ_SUITE_PORT instead."""

from __future__ import annotations

import multiprocessing
import os
from functools import wraps
from typing import Any

import redis

DEFAULT_PORT = 6379

_original: Any = redis.Connection.__init__


@wraps(_original)
def _init(self: redis.Connection, *args: Any, **kwargs: Any) -> None:
    _original(self, *args, **kwargs)
    if self.port == DEFAULT_PORT:
        self.host, self.port = "127.0.0.1", int(os.environ["RQ_SUITE_PORT"])


redis.Connection.__init__ = _init  # type: ignore[method-assign]
# Processes that RQ's tests start in another way would not have imported this module.
multiprocessing.set_start_method("fork", force=True)
