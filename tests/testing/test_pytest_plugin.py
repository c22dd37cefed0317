"""The fixtures for applications, in a pytest of their own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

TESTS = """
import os, sys
import pytest

def test_unused():
    assert {one for one in sys.modules if "coordq" in one and not one.startswith("_")} == {
        "coordq", "coordq.pytest_plugin"
    }

@pytest.mark.parametrize("run", [1, 2])
def test_private(coordq_client, run):
    import coordq
    with coordq.connect() as application:
        application.tasks.enqueue("large", {"text": "x" * 2_000_000})
    assert len(coordq_client.tasks.list()) == 1

class TestOwnServer:
    @pytest.fixture
    def coordq_url(self, coordq_url):
        return f"{coordq_url}?ns=real"

    def test_namespace(self, coordq_client):
        assert coordq_client.namespace.startswith("test-")

@pytest.mark.parametrize("run", [1, 2])
def test_django(coordq_client, run):
    from django.conf import settings
    from coordq.integrations.django import get_client
    if not settings.configured:
        settings.configure()
    assert get_client().namespace == coordq_client.namespace

def test_restored():
    assert os.environ["COORDQ_URL"] == "redis://127.0.0.1:1"
"""


@pytest.mark.long
def test_it_is_free_when_unused_and_private_when_used(tmp_path: Path) -> None:
    """No test sees the tasks of another one, or the servers that the environment names."""
    (tmp_path / "test_application.py").write_text(TESTS)
    production = {"COORDQ_URL": "redis://127.0.0.1:1", "COORDQ_BLOB_URL": f"file://{tmp_path}/real"}

    done = subprocess.run(
        [sys.executable, "-m", "pytest"],
        cwd=tmp_path,
        env=os.environ | production,
        capture_output=True,
        text=True,
        check=False,
    )

    assert "7 passed" in done.stdout, done.stdout + done.stderr
    assert not (tmp_path / "real").exists()
