"""Supervisors, workers and spawners, as the tests of the runtime start them."""

from tests.runtime.conftest import new_spawner, new_supervisor, new_worker

__all__ = ["new_spawner", "new_supervisor", "new_worker"]
