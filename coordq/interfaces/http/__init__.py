"""The HTTP API. `coordq api` serves it, and `create_app` mounts it in your own application."""

from functools import partial
from typing import TYPE_CHECKING

from coordq.interfaces.http_server import AccessRules, import_on_demand
from coordq.interfaces.policy.tokens import Caller

if TYPE_CHECKING:
    from coordq.interfaces.http.app import create_app

__all__ = ["AccessRules", "Caller", "create_app"]
__getattr__ = partial(import_on_demand, __name__, "The HTTP API", "web")
