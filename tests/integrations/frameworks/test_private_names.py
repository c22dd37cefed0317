"""An adapter does not load if its framework is too old, or has dropped a name that it needs."""

from __future__ import annotations

import importlib
import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

pytestmark = pytest.mark.integration

PYPROJECT = Path(__file__).parents[3] / "pyproject.toml"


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


@pytest.mark.parametrize("adapter", ["langchain", "openai_agents", "pydantic_ai"])
def test_the_import_rejects_an_older_framework(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, adapter: str
) -> None:
    """The adapter has the same lower bound as its extra, and the guide names it."""
    extra = adapter.replace("_", "-")
    extras = tomllib.loads(PYPROJECT.read_text())["project"]["optional-dependencies"]
    framework = Requirement(extras[extra][0])
    (lowest,) = (one.version for one in framework.specifier if one.operator == ">=")
    installed = tmp_path / f"{framework.name.replace('-', '_')}-0.9.9.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text(f"Name: {framework.name}\nVersion: 0.9.9\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, f"coordq.integrations.{adapter}", raising=False)

    with pytest.raises(ImportError, match=f"needs {framework.name} {lowest} or newer, but 0.9.9"):
        importlib.import_module(f"coordq.integrations.{adapter}")

    assert f"{lowest} or newer" in (PYPROJECT.parent / f"docs/agents/{extra}.md").read_text()
