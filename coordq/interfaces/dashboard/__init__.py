"""The web dashboard. `coordq dashboard` serves it, and `create_app` mounts it in your own site."""

from coordq.errors import missing_extra

try:
    import uvicorn  # noqa: F401 - the command would miss it only after it has begun

    from coordq.interfaces.dashboard.app import create_app
    from coordq.interfaces.policy.tokens import Caller
except ModuleNotFoundError as missing:
    raise missing_extra(f"The dashboard needs the module {missing.name}", "web") from missing

__all__ = ["Caller", "create_app"]
