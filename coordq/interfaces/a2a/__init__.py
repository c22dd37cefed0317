"""Serves the agents of a namespace with the A2A protocol; see `create_app`."""

from functools import partial
from typing import TYPE_CHECKING

from coordq.interfaces.http_server import AccessRules, import_on_demand
from coordq.interfaces.policy.tokens import Caller

if TYPE_CHECKING:
    from coordq.interfaces.a2a.app import create_app

__all__ = ["AccessRules", "Caller", "create_app"]
__getattr__ = partial(import_on_demand, __name__, "The A2A server", "a2a")
