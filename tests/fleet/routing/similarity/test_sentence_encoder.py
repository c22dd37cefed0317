"""The sentence encoder: its vectors, and where its model comes from."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from coordq import Client
from coordq.errors import InvalidSetting
from coordq.fleet.routing.model import TEXT_MAX
from coordq.fleet.routing.similarity.embedder import choose, embedded
from coordq.fleet.routing.similarity.sentence_encoder import MODEL, SentenceEncoder
from tests.models import FILES, encoder, model_folder

pytestmark = pytest.mark.integration
Route = Callable[..., subprocess.CompletedProcess[str]]


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A folder with the default model."""
    encoder()
    (tmp_path / "onnx").mkdir()
    for name in FILES:
        (tmp_path / name).symlink_to(f"{model_folder()}/{name}")
    return tmp_path


@pytest.fixture
def route(client: Client, redis_url: str) -> Route:
    """Runs `coordq agent route` with the default model, and with more environment variables."""
    client.agents.register("billing", interests="refunds")
    client.agents.register("travel", interests="flights")
    command = [sys.executable, "-m", "coordq", "agent", "route", "my money back"]
    place = {"COORDQ_URL": redis_url, "COORDQ_NAMESPACE": client.namespace}
    return lambda **environment: subprocess.run(
        command,
        env={**os.environ, **place, "COORDQ_ROUTING_EMBEDDER": "", **environment},
        capture_output=True,
        text=True,
        check=False,
    )


def test_vectors_are_those_of_the_reference() -> None:
    """The numbers are from sentence-transformers on torch."""
    text = "The parcel that I ordered in May has not come, and nobody answers. " * 7
    expected = [0.0587, 0.01404, 0.046, -0.01912]

    assert encoder().encode(text)[:4].tolist() == pytest.approx(expected, abs=2e-5)


def test_a_model_is_chosen_by_its_name_or_folder(folder: Path) -> None:
    """A name that fastembed does not know is refused."""
    expected = encoder().embed(["a refund"]).tolist()

    for name in (MODEL, str(folder)):
        assert choose(name).embed(["a refund"]).tolist() == expected
    with pytest.raises(InvalidSetting, match="nobody/nothing is not supported"):
        choose("nobody/nothing")


def test_any_text_is_embedded() -> None:
    """Also lone surrogates and the longest; one without words is similar to nothing."""
    vectors = embedded(encoder(), ["a \ud800", "a " * (TEXT_MAX // 2), "荷物", "???"])

    assert vectors.any(axis=1).tolist() == [True, True, True, False]


@pytest.mark.long
def test_a_cached_model_needs_no_network(route: Route) -> None:
    """The hub is not even asked whether there is a newer one."""
    encoder()
    with socket.create_server(("127.0.0.1", 0)) as hub:
        done = route(HF_ENDPOINT=f"http://127.0.0.1:{hub.getsockname()[1]}")

        assert (done.stdout, done.stderr) == ("billing\n", "")
        hub.settimeout(0)
        with pytest.raises(BlockingIOError):
            hub.accept()


@pytest.mark.long
def test_without_the_hub_the_error_says_what_helps(folder: Path, route: Route) -> None:
    """A folder does; nothing falls back to another embedder."""
    offline = {"HF_HUB_CACHE": str(folder / "empty"), "HF_HUB_OFFLINE": "1"}

    failed = route(**offline)

    assert failed.returncode
    assert "COORDQ_SEMANTIC_MODEL" in failed.stderr
    assert "Traceback" not in failed.stderr
    assert route(**offline, COORDQ_SEMANTIC_MODEL=str(folder)).stdout == "billing\n"


@pytest.mark.parametrize("name", FILES)
def test_a_missing_or_damaged_file_is_refused(folder: Path, name: str) -> None:
    """Each library has errors of its own."""
    (folder / name).unlink()
    with pytest.raises(InvalidSetting, match=name):
        SentenceEncoder(str(folder))

    (folder / name).write_text(json.dumps({"model_type": "t5", "hidden_act": "relu"}))
    with pytest.raises(InvalidSetting, match="cannot be loaded"):
        SentenceEncoder(str(folder))
