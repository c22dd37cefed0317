"""The lines of a token file."""

import os
import resource
import time
from pathlib import Path

import pytest

from coordq.errors import InvalidOption, InvalidSetting
from coordq.interfaces.policy.tokens import (
    LOCAL_CALLER,
    Caller,
    CallersByDigest,
    TokenFile,
    read_tokens,
)

TOKEN = "0123456789abcdef"


def test_a_line_has_scopes_a_tenant_and_tasks(tmp_path: Path) -> None:
    """The scope approve does not include write."""
    (tmp_path / "tokens").write_text(f"ada approve {TOKEN} tasks=a,b.* tenant=acme\n")

    ada = Caller("ada", can_write=False, can_approve=True, tenant="acme", tasks=["a", "b.*"])
    assert read_tokens(tmp_path / "tokens") == {TOKEN: ada}
    (tmp_path / "tokens").write_text(f"bob read,write,approve {TOKEN}")
    bob = Caller("bob", can_write=True, can_approve=True)
    assert read_tokens(tmp_path / "tokens") == {TOKEN: bob}


@pytest.mark.parametrize(
    "line",
    [
        "ada {} write",
        "ada write {} tennant=acme",
        "ada write {} tenant=",
        "ada write {} tasks=",
        "ada write {} tenant=*",
        "ada write {} tasks=a tasks=b",
        "ada write 0123456789abcde",
        "ada write tasks=a-name-as-long-as-a-token",
        "ada write tenant=a-name-as-long-as-a-token",
    ],
)
def test_a_wrong_line_is_refused_without_its_token(tmp_path: Path, line: str) -> None:
    """A restriction that was silently ignored would give the caller everything."""
    (tmp_path / "tokens").write_text(line.format(TOKEN))

    with pytest.raises(InvalidSetting, match="Line 1") as raised:
        read_tokens(tmp_path / "tokens")
    assert TOKEN not in str(raised.value)


def test_a_file_needs_a_token_and_has_each_only_once(tmp_path: Path) -> None:
    """An empty file must not open a server, and a second line must not replace the first."""
    for text, problem in [
        ("\n# nobody\n", "has no token"),
        (f"ada read {TOKEN}\nbob write {TOKEN}", "Line 2"),
    ]:
        (tmp_path / "tokens").write_text(text)
        with pytest.raises(InvalidSetting, match=problem):
            read_tokens(tmp_path / "tokens")


def test_a_caller_with_all_tasks_is_restricted_only_by_a_tenant() -> None:
    """A single text would be read as a list of its letters."""
    assert not Caller("ada", can_write=True, tasks=["a", "*"]).is_restricted
    assert Caller("ada", can_write=True, tasks=["*"], tenant="acme").is_restricted
    assert Caller("ada", can_write=True, tasks=[]).is_restricted
    with pytest.raises(InvalidOption, match="list of names"):
        Caller("ada", can_write=True, tasks="scan*")


def save(path: Path, text: str) -> None:
    """Writes a file that looks as if it had been saved a minute ago."""
    path.write_text(text)
    os.utime(path, (time.time() - 60,) * 2)


@pytest.mark.parametrize("rest", ["", "bob wirte {}", "bob write {}", None])
def test_a_removed_token_stops_working(tmp_path: Path, rest: str | None) -> None:
    """Also if it was the last one, if another line is wrong, or if the whole file is deleted."""
    path = tmp_path / "tokens"
    save(path, f"ada write {TOKEN}")
    callers = CallersByDigest(TokenFile(path, {"SHARED": LOCAL_CALLER}), str.lower)
    assert callers.find(TOKEN)

    if rest is None:
        path.unlink()
    else:
        save(path, rest.format("b" * 16))

    assert callers.find(TOKEN) is None
    assert bool(callers.find("b" * 16)) == (rest == "bob write {}")
    assert callers.find("shared") is LOCAL_CALLER


def test_a_file_that_is_being_written_is_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without the end of its line, the token would reach all tenants."""
    monkeypatch.setattr("coordq.interfaces.policy.tokens.SETTLE_MS", 3_600_000)
    path = tmp_path / "tokens"
    path.write_text(f"ada write {TOKEN} tenant=acme")
    tokens = TokenFile(path, {})

    path.write_text(f"ada write {TOKEN}")

    assert tokens.refresh()[TOKEN].tenant == "acme"


def test_a_read_that_has_failed_is_repeated(tmp_path: Path) -> None:
    """A server that was short of file descriptors for a moment must not refuse all for ever."""
    path = tmp_path / "tokens"
    save(path, f"ada write {TOKEN}")
    tokens = TokenFile(path, {})
    save(path, f"ada read {TOKEN}")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)

    resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
    try:
        while_short = tokens.refresh()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    assert not while_short
    assert not tokens.refresh()[TOKEN].can_write


def test_a_file_is_read_once_for_each_change(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Also if its time is in the future. A problem that stays is logged once."""
    path = tmp_path / "tokens"
    save(path, f"ada write {TOKEN}")
    tokens = TokenFile(path, {})
    for scope in ("read", "approve"):
        path.write_text(f"ada {scope} {TOKEN}\nwrong")
        os.utime(path, (time.time() + 3600,) * 2)

        assert tokens.refresh() is tokens.refresh()
        assert not tokens[TOKEN].can_write
    assert caplog.text.count("Line 2") == 1


def test_tokens_from_a_pipe_stay_valid() -> None:
    """It can be read only once."""
    reading, writing = os.pipe()
    os.write(writing, f"ada write {TOKEN}".encode())
    os.close(writing)
    tokens = TokenFile(Path(f"/dev/fd/{reading}"), {})
    os.close(reading)

    assert list(tokens.refresh()) == [TOKEN]
