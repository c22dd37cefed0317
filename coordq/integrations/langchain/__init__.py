"""Runs LangGraph's graphs and LangChain's agents durably. Needs the extra `langchain`."""

from coordq.integrations.agent_core.agent_steps import require_release

require_release("langchain", "1.7.1")
try:
    from coordq.integrations.langchain.runner import arun_agent, run_agent
except ImportError as missing:
    raise ImportError(
        "run_agent needs LangChain 1.7.1 or newer: pip install 'coordq[langchain]'"
    ) from missing

__all__ = ["arun_agent", "run_agent"]
