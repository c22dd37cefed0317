"""An adapter does not load if a release of its framework has dropped a name that it needs."""

from __future__ import annotations

import importlib
import sys

import pytest

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("adapter", "name"),
    [
        ("langchain", "langgraph._internal._constants.CONFIG_KEY_SCRATCHPAD"),
        ("openai_agents", "agents.run_internal.guardrails._input_guardrail_tool_gate"),
        ("openai_agents", "agents.usage.serialize_usage"),
        ("pydantic_ai", "pydantic_ai._output.UnionOutputProcessor"),
    ],
)
def test_the_import_names_what_is_missing(
    monkeypatch: pytest.MonkeyPatch, adapter: str, name: str
) -> None:
    """Otherwise the adapter would behave differently without a word, or fail in a paid run."""
    pytest.importorskip(name.partition(".")[0])
    package = f"coordq.integrations.{adapter}"
    importlib.import_module(package)
    for module in [one for one in sys.modules if one.startswith(package)]:
        monkeypatch.delitem(sys.modules, module)
    monkeypatch.delattr(name)

    with pytest.raises(RuntimeError, match=f"has no {name}.* Upgrade coordq"):
        importlib.import_module(package)
