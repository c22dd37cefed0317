"""What is checked and repaired in the embedded server's directory before it starts."""

from __future__ import annotations

import os
import stat
import tempfile
from pathlib import Path

import pytest

from coordq.engine.embedded import append_only_file, data_dir, watchdog
from tests.engine.test_embedded_recovery import SET
from tests.raising import raises_code


def write_data(directory: Path, content: bytes) -> Path:
    """Writes an append-only file, and the manifest that names it."""
    folder = directory / data_dir.MULTI_PART
    folder.mkdir()
    (folder / "appendonly.aof.manifest").write_text("file a.1.incr.aof seq 1 type i\n")
    (folder / "a.1.incr.aof").write_bytes(content)
    return folder / "a.1.incr.aof"


@pytest.mark.parametrize("kept", [SET, b""], ids=["after a command", "only zeros"])
@pytest.mark.parametrize("zeros", [0, 1, 100_000])
def test_only_zeros_are_cut_off_and_that_is_a_loss(tmp_path: Path, kept: bytes, zeros: int) -> None:
    """A sound file is neither copied nor reported."""
    file = write_data(tmp_path, kept + bytes(zeros))

    append_only_file.cut_trailing_zeros(tmp_path)

    assert file.read_bytes() == kept
    assert (tmp_path / data_dir.LAST_LOSS).exists() == (zeros > 0)
    assert len(list(tmp_path.glob("damaged-*"))) == (zeros > 0)


@pytest.mark.parametrize(
    ("tail", "is_damaged"),
    [(b"", False), (b"*3", False), (b"junk", True), (b"*" + b"1" * 40, True), (b"junk\r\n", True)],
)
def test_damage_is_told_from_a_last_command_that_was_cut_off(
    tmp_path: Path, tail: bytes, *, is_damaged: bool
) -> None:
    """Redis drops the latter by itself, so nobody must be advised to truncate the file."""
    write_data(tmp_path, SET + tail)

    description = append_only_file.describe_damage(tmp_path, "python")

    assert (f"is damaged after {len(SET)} of" in (description or "")) is is_damaged
    assert (description is not None) is is_damaged


def test_a_missing_file_is_left_to_redis(tmp_path: Path) -> None:
    """Its own message says more, whether the manifest names the file or not."""
    file = write_data(tmp_path, b"")
    file.unlink()
    assert append_only_file.describe_damage(tmp_path, "python") is None

    file.with_name("appendonly.aof.manifest").write_text("")
    assert append_only_file.describe_damage(tmp_path, "python") is None


@pytest.mark.parametrize("files", [[], [data_dir.VERSION, data_dir.LOG]], ids=["empty", "ours"])
def test_an_open_directory_without_foreign_files_is_closed(
    tmp_path: Path, files: list[str]
) -> None:
    """A restored backup may have lost its permissions."""
    for name in files:
        (tmp_path / name).touch()
    tmp_path.chmod(0o755)

    assert stat.S_IMODE(data_dir.prepare(tmp_path).stat().st_mode) == 0o700


def test_a_path_that_cannot_exist_is_named_in_the_error(tmp_path: Path) -> None:
    """Not only the operating system refuses paths."""
    with raises_code("embedded-server-failed", match="cannot use .*null"):
        data_dir.prepare(tmp_path / "a\0b")


def test_the_socket_of_a_long_path_is_only_ever_in_a_private_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whoever can write there could pose as the server. A long TMPDIR is of no use."""
    directory, shared = tmp_path / ("long" * 30), tmp_path / "shared"
    directory.mkdir()
    shared.mkdir()
    shared.chmod(0o777)
    (directory / watchdog.SOCKET).symlink_to(shared / "socket")
    monkeypatch.setattr(tempfile, "tempdir", str(directory))

    folder = data_dir.socket_of(directory).parent
    try:
        assert folder.parent == Path("/tmp")
        folder.chmod(0o777)
        with raises_code("embedded-server-failed", match="not a private folder"):
            data_dir.socket_of(directory)
    finally:
        folder.rmdir()


def test_a_large_log_is_cut_and_its_tail_has_no_empty_lines(tmp_path: Path) -> None:
    """The tail is quoted in one line of an error."""
    (tmp_path / data_dir.LOG).write_bytes(bytes(2 << 20))

    log, offset = data_dir.open_log(tmp_path)
    os.write(log, b"one\n\ntwo\n")
    os.close(log)

    assert (offset, data_dir.log_tail(tmp_path, offset)) == (0, "one; two")
