"""The HTTP API. `coordq api` serves it, and `create_app` mounts it in your own application."""

from coordq.errors import missing_extra

try:
    from coordq.interfaces.http.app import create_app
    from coordq.interfaces.http_server import AccessRules
    from coordq.interfaces.policy.tokens import Caller
except ModuleNotFoundError as missing:
    raise missing_extra(f"The HTTP API needs the module {missing.name}", "web") from missing

__all__ = ["AccessRules", "Caller", "create_app"]
