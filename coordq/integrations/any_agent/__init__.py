"""Makes an agent of any framework durable, by running each HTTP request to a model as a step."""

from coordq.integrations.any_agent.formats import ModelUsage
from coordq.integrations.any_agent.models import durable_models
from coordq.integrations.any_agent.tools import durable_tool

__all__ = ["ModelUsage", "durable_models", "durable_tool"]
