"""Serves the agents of a namespace with the A2A protocol; see `create_app`."""

from coordq.errors import InvalidSetting

try:
    import sse_starlette  # noqa: F401 - the SDK misses it only when a request arrives

    from coordq.interfaces.a2a.app import create_app
    from coordq.interfaces.http_server import AccessRules, Caller
except ModuleNotFoundError as missing:
    raise InvalidSetting(
        f"The A2A server needs the module {missing.name}: pip install 'coordq[a2a]'."
    ) from missing

__all__ = ["AccessRules", "Caller", "create_app"]
