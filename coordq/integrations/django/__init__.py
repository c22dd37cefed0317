"""coordq in a Django project: add "coordq.integrations.django" to INSTALLED_APPS."""

from coordq.integrations.django.discovery import discover_agents
from coordq.work.handlers.default_client import get_async_client, get_client

__all__ = ["discover_agents", "get_async_client", "get_client"]
