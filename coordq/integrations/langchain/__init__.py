"""Runs LangChain's agents in steps. Needs `pip install 'coordq[langchain]'`."""

try:
    from coordq.integrations.langchain.middleware import CoordqMiddleware
    from coordq.integrations.langchain.runner import arun_agent, run_agent
except ImportError as missing:
    raise ImportError(
        "CoordqMiddleware needs LangChain 1.7.1 or newer: pip install 'coordq[langchain]'"
    ) from missing

__all__ = ["CoordqMiddleware", "arun_agent", "run_agent"]
