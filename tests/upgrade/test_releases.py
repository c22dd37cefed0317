"""The recordings of old releases stay as they are."""

from __future__ import annotations

import hashlib
import re

import coordq
from tests.upgrade.releases import CHECKSUMS, COMMITS, FOLDER


def test_no_recording_is_changed_or_missing() -> None:
    """If a recording no longer opens, fix the code. Users cannot record their data again."""
    found = {
        file.name: hashlib.sha256(file.read_bytes()).hexdigest() for file in FOLDER.glob("*.zip")
    }

    assert found == CHECKSUMS


def test_this_version_is_recorded() -> None:
    version = coordq.__version__

    assert {f"{version}.zip", f"{version}-stores.zip"} <= CHECKSUMS.keys()


def test_each_release_has_a_full_hash_and_its_recordings() -> None:
    assert {"0.4.0", "0.5.0"} <= COMMITS.keys()
    for release, commit in COMMITS.items():
        assert re.fullmatch("[0-9a-f]{40}", commit)
        assert {f"{release}.zip", f"{release}-stores.zip"} <= CHECKSUMS.keys()
