"""After a plain install, an optional package is missed only by the feature that needs it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from coordq import Client

pytestmark = pytest.mark.integration

WITHOUT_EXTRAS = """
import sys
for package in '''a2a django fakeredis fastembed httpx jinja2 kinship loro markupsafe mcp nacl numpy
        obstore opentelemetry prometheus_client psycopg pydantic_ai rq sentry_sdk sse_starlette
        starlette uvicorn agents langchain openai'''.split():
    sys.modules[package] = None
import coordq, pytest
"""


def run_without_extras(program: str, *arguments: str) -> None:
    command = [sys.executable, "-c", WITHOUT_EXTRAS + program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.long
def test_everything_can_be_listed_and_only_use_names_the_extra(url: str) -> None:
    """Debuggers, documentation tools and mocks read every name."""
    program = """
import inspect, os, pkgutil, pydoc
from coordq import *
pydoc.render_doc(coordq)
list(pkgutil.walk_packages(coordq.__path__, "coordq."))
client = coordq.connect(sys.argv[1])
for name, api in inspect.getmembers(client):
    inspect.getmembers(api)

with pytest.raises(coordq.errors.MissingExtra, match=r"coordq.metrics"):
    MetricsCollector()
with pytest.raises(coordq.errors.MissingExtra, match=r"coordq.routing"):
    client.routing.route("a refund")
del os.environ["COORDQ_ROUTING_EMBEDDER"]
with pytest.raises(coordq.errors.InvalidSetting, match=r"Install coordq.semantic.*lexical"):
    client.routing.route("a refund")
"""
    run_without_extras(program, url)


def test_memory_is_searched_by_words_without_numpy(client: Client, url: str) -> None:
    """Another process of the fleet may have stored vectors."""
    memory = client.memory.using(embedder="lexical")
    memory.add("The deploy failed on Friday")
    memory.embed()
    program = """
memory = coordq.connect(sys.argv[1]).memory
memory.add("Lunch is at noon")
assert "Friday" in str(memory.search("failed deploys"))
"""
    run_without_extras(program, url)


def test_the_plugin_does_no_harm_to_a_suite_that_freezes_time(tmp_path: Path) -> None:
    """Pytest loads the plugin in every project that has coordq installed."""
    (tmp_path / "test_other.py").write_text("""
import datetime, freezegun

@freezegun.freeze_time("2001-01-01")
def test_frozen():
    assert datetime.date.today().year == 2001

def test_afterwards():
    import pydantic
    assert datetime.date.today().year > 2001
    assert pydantic.TypeAdapter(datetime.date).validate_python("2002-02-02").year == 2002
""")
    program = """
import os
os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
assert pytest.main(["-p", "coordq.pytest_plugin", sys.argv[1]]) == 0
loaded = [name for name in sys.modules if name.startswith("coordq.")]
assert loaded == ["coordq.pytest_plugin"], loaded
"""
    run_without_extras(program, str(tmp_path))
