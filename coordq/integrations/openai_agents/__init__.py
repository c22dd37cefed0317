"""Runs agents of the OpenAI Agents SDK in steps. Needs `pip install 'coordq[openai-agents]'`."""

from coordq.integrations.agent_core.agent_steps import require_release

require_release("openai-agents", "0.30")
try:
    # Import this first, so that a missing private name gives a helpful error.
    from coordq.integrations.openai_agents import private_names  # noqa: F401
    from coordq.integrations.openai_agents.runner import DurableAgent, DurableRunner
    from coordq.integrations.openai_agents.tools import without_step
except ImportError as missing:
    raise ImportError(
        "DurableRunner needs the OpenAI Agents SDK 0.30 or newer: "
        "pip install 'coordq[openai-agents]'"
    ) from missing

__all__ = ["DurableAgent", "DurableRunner", "without_step"]
