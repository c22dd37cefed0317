"""Runs Pydantic AI agents in steps. Needs `pip install 'coordq[pydantic-ai]'`."""

from coordq.integrations.agent_core.agent_steps import require_release

require_release("pydantic-ai-slim", "2.82")
try:
    from coordq.integrations.pydantic_ai.capability import CoordqDurability
except ImportError as missing:
    raise ImportError(
        "CoordqDurability needs Pydantic AI 2.82 or newer: pip install 'coordq[pydantic-ai]'"
    ) from missing

__all__ = ["CoordqDurability"]
