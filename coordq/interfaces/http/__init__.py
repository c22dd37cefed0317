"""The HTTP API. `coordq api` serves it, and `create_app` mounts it in your own application."""

from typing import TYPE_CHECKING

from coordq.errors import missing_extra
from coordq.interfaces.http_server import AccessRules
from coordq.interfaces.policy.tokens import Caller

if TYPE_CHECKING:
    from coordq.interfaces.http.app import create_app

__all__ = ["AccessRules", "Caller", "create_app"]


def __getattr__(name: str) -> object:
    if name != "create_app":  # the only name that needs the extra
        raise AttributeError(name)
    try:
        import uvicorn  # noqa: F401 - the command would miss it only after it has begun

        from coordq.interfaces.http.app import create_app
    except ModuleNotFoundError as missing:
        raise missing_extra(f"The HTTP API needs the module {missing.name}", "web") from missing
    return create_app
