"""An operator sets judges up by the guide."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest
import redis
from click.testing import CliRunner, Result

from coordq.interfaces.cli.root import cli
from tests.pages import DOCS
from tests.servers import Server

pytestmark = pytest.mark.integration

GUIDE = DOCS / "teams/verdicts.md"


def run(line: str) -> Result:
    """Runs a command that must succeed."""
    result = CliRunner().invoke(cli, shlex.split(line)[1:])
    assert result.exit_code == 0, (line, result.stderr)
    return result


def grade_of_the_list() -> str:
    """Asks `coordq doctor`."""
    checks = json.loads(CliRunner().invoke(cli, ["doctor", "--json"]).stdout)["checks"]
    return next(str(one["grade"]) for one in checks if one["check"] == "judges")


def test_the_steps_of_the_guide_are_complete(
    each_binary: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They need no redis-cli, the printed address works as it is, and doctor judges the list."""
    steps = GUIDE.read_text().split("## Judges of different owners")[1].split("```sh\n")[1]
    first, *lines = re.sub(" *#.*", "", steps).split("coordq doctor")[0].splitlines()
    monkeypatch.chdir(tmp_path)
    with Server(each_binary) as server:
        monkeypatch.setenv("COORDQ_URL", server.url)
        key = run(first).stdout.strip()
        for line in lines:
            if found := re.fullmatch(r"export (\w+)=(?:\$\((.*)\)|(.*))", line):
                monkeypatch.setenv(found[1], found[3] or run(found[2]).stdout.strip())
            else:
                printed = run(line.replace("PUBLIC_KEY", key)).stderr

        with redis.Redis.from_url(printed.split("'")[1].removesuffix("?ns=main")) as ann:
            assert ann.time()
        assert grade_of_the_list() == "bad"
        for name in ("bob", "cy", "dee"):
            key = run(f"coordq judges key {name}.key").stdout
            run(f"coordq judges admit {name} {key} --owner {name} --key operator.key")
        assert grade_of_the_list() == "ok"
        monkeypatch.delenv("COORDQ_OPERATOR_PUBLIC_KEY")
        assert grade_of_the_list() == "warn"
