"""Serves the agents of a namespace with the A2A protocol; see `create_app`."""

from coordq.errors import missing_extra

try:
    import sse_starlette  # noqa: F401 - the SDK misses it only when a request arrives

    from coordq.interfaces.a2a.app import create_app
    from coordq.interfaces.http_server import AccessRules
    from coordq.interfaces.policy.tokens import Caller
except ModuleNotFoundError as missing:
    raise missing_extra(f"The A2A server needs the module {missing.name}", "a2a") from missing

__all__ = ["AccessRules", "Caller", "create_app"]
