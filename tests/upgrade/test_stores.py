"""What each release has stored outside Redis opens whole. archivist.py has the checks."""

from __future__ import annotations

import secrets
import shutil
from pathlib import Path

import pytest

from benchmarks.state.postgres_server import PostgresServer
from tests.upgrade.releases import FOLDER
from tests.upgrade.stores import DUMP, EMBEDDED, record, run_archivist
from tests.upgrade.versions import PRESENT, WorkWentWrong

pytestmark = pytest.mark.integration

RECORDINGS = sorted(FOLDER.glob("*-stores.zip"))
each_recording = pytest.mark.parametrize("recording", RECORDINGS, ids=lambda path: path.stem)


def restore_database(postgres: PostgresServer, dump: Path) -> str:
    """Loads a dump into a new database, and returns its URL."""
    psycopg = pytest.importorskip("psycopg")
    name = f"restored_{secrets.token_hex(6)}"
    url = postgres.url.replace("/postgres?", f"/{name}?")
    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"CREATE DATABASE {name}")
    with psycopg.connect(url) as connection:
        connection.execute(dump.read_bytes())
    return url


@each_recording
def test_an_embedded_servers_folder_and_the_exports_open(recording: Path, tmp_path: Path) -> None:
    shutil.unpack_archive(recording, tmp_path)

    run_archivist(PRESENT, tmp_path, "read")


@each_recording
def test_a_postgres_cold_store_opens(
    recording: Path, postgres: PostgresServer, tmp_path: Path
) -> None:
    shutil.unpack_archive(recording, tmp_path)

    run_archivist(PRESENT, tmp_path, "read", restore_database(postgres, tmp_path / DUMP))


@pytest.mark.long
def test_the_present_code_can_be_recorded(postgres: PostgresServer, tmp_path: Path) -> None:
    home = tmp_path / "home"
    shutil.unpack_archive(record(PRESENT, tmp_path / "present.zip"), home)

    run_archivist(PRESENT, home, "read")
    run_archivist(PRESENT, home, "read", restore_database(postgres, home / DUMP))


@pytest.mark.long
def test_a_lost_cold_store_is_caught(tmp_path: Path) -> None:
    """The check itself: the entries are really read from that file, and not from Redis."""
    shutil.unpack_archive(RECORDINGS[0], tmp_path)
    (tmp_path / EMBEDDED / "memory-main.sqlite").unlink()

    with pytest.raises(WorkWentWrong, match="in read_memory"):
        run_archivist(PRESENT, tmp_path, "read")
