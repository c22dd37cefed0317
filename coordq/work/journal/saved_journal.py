"""`SavedJournal`: everything needed to replay one task, in a form that can be saved to a file."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self

from coordq.base.file_reader import open_text
from coordq.base.json_fields import read_json
from coordq.base.masking import mask_fields, mask_texts, secret_texts
from coordq.base.untrusted_data import READ_ERRORS
from coordq.errors import InvalidInput
from coordq.work.journal.model import HANDLED, STEP, SUCCEEDED, WAIT, Entry, read_entries
from coordq.work.journal.parsed import ParsedJournal
from coordq.work.journal.saved_state import SavedState
from coordq.work.journal.workspaces.model import mask_changes
from coordq.work.tasks.end_notices import own_headers
from coordq.work.tasks.model import TaskState
from coordq.work.tasks.options.spec import TaskSpec, read_spec, write_spec
from coordq.work.values.secret_arguments import names_in_headers

FORMAT: Final = 1
"""The file format version. Users keep their files, so every version must remain readable."""


@dataclass(frozen=True, slots=True)
class SavedJournal:
    """A task's journal with its arguments, its checkpoint and its open waits.

    `client.tasks.journal` returns it, and `coordq.testing.check_replay` replays it.
    """

    id: str
    state: TaskState
    """The state of the task when its journal was read."""
    _attempt: int = field(repr=False)
    _spec: TaskSpec = field(repr=False)
    _args: dict[str, Any] = field(repr=False)
    _checkpoint: SavedState = field(repr=False)
    _entries: list[Entry] = field(repr=False)
    _open_waits: list[Entry] = field(repr=False)
    has_masked_secrets: bool = False
    """Whether any secret arguments were replaced with a mask."""

    @property
    def name(self) -> str:
        """The name of the task."""
        return self._spec.name

    def save(self, path: str | os.PathLike[str]) -> None:
        """Writes the journal to a JSON file.

        Raises:
            OSError: The file cannot be written.
        """
        Path(path).write_text(json.dumps(self.to_json(), indent=2) + "\n", encoding="utf-8")

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> Self:
        """Reads a file that `save` or `coordq task journal` has written.

        Raises:
            OSError: The file cannot be read.
            InvalidInput: The file holds no journal.
        """
        try:
            with open_text(Path(path)) as file:
                return cls._from_json(read_json(file.read()))
        except READ_ERRORS as error:
            raise InvalidInput(
                f"{path} is not a journal that this version of coordq can read ({error!r:.200}). "
                "Save one with `coordq task journal ID`."
            ) from error

    def to_json(self) -> dict[str, Any]:
        """Returns the JSON data that `save` writes."""
        return {
            "format": FORMAT,
            "id": self.id,
            "name": self.name,
            "state": self.state.value,
            "attempt": self._attempt,
            "options": write_spec(self._spec),
            "args": self._args,
            "has_masked_secrets": self.has_masked_secrets,
            "checkpoint": {
                name: value
                for name, value in self._checkpoint.to_json().items()
                if value or (name == "state" and value is not None)
            },
            "entries": [_dump_entry(entry) for entry in self._entries],
            "open_waits": [read_json(entry.header()) for entry in self._open_waits],
        }

    @classmethod
    def _from_json(cls, fields: Mapping[str, Any]) -> Self:
        if fields["format"] != FORMAT:
            raise ValueError(f"it has the format {fields['format']!r}")
        entries = _load_entries(fields["entries"])
        ParsedJournal(entries)  # Parsing raises an error if an entry is damaged.
        return cls(
            fields["id"],
            TaskState(fields["state"]),
            fields["attempt"],
            read_spec(fields["options"].encode()),
            fields["args"],
            SavedState(**fields["checkpoint"]),
            entries,
            _load_entries(fields["open_waits"]),
            fields["has_masked_secrets"],
        )

    def _masked(self) -> SavedJournal:
        """Returns a copy with secret arguments and headers masked wherever their values occur."""
        names = names_in_headers(self._spec.headers)
        headers = own_headers(self._spec.headers)
        secrets = secret_texts(self._args, names) + secret_texts(headers)

        def mask_entry(entry: Entry) -> Entry:
            names = "id", "parent", "after", "replaces", "written_files", "removed_files"
            texts = {name: getattr(entry, name) for name in (*names, "summary", "file_changes")}
            if entry.changes and secrets:
                data = mask_changes(entry.changes["data"], secrets)
                steps = mask_texts(entry.changes["steps"], secrets)
                entry = replace(entry, changes=entry.changes | {"data": data, "steps": steps})
            user_keys = entry.kind == HANDLED or (entry.kind == STEP and entry.status == SUCCEEDED)
            body = mask_texts(read_json(entry.body), secrets, user_keys=user_keys)
            return replace(entry, body=dump_value(body), **mask_texts(texts, secrets))

        masked = replace(
            self,
            _spec=replace(self._spec, headers=self._spec.headers | mask_fields(headers)),
            _args=mask_texts(mask_fields(self._args, names), secrets),
            _checkpoint=SavedState(**mask_texts(self._checkpoint.to_json(), secrets)),
            _entries=list(map(mask_entry, self._entries)),
            _open_waits=list(map(mask_entry, self._open_waits)),
        )
        return replace(masked, has_masked_secrets=masked.to_json() != self.to_json())


def read_open_waits(stored: bytes | None) -> list[Entry]:
    """Returns an entry for each unanswered part of a stored wait. Raises one of READ_ERRORS."""
    if stored is None:
        return []
    wait = read_json(stored)
    entries = {}
    for condition in wait.get("conditions", [wait]):
        if "answered_us" not in condition:
            flags = {flag: condition.get(flag, False) for flag in ("parallel", "optional")}
            entries[condition["id"]] = Entry(WAIT, condition["id"], **flags)
    return list(entries.values())


def dump_value(value: Any) -> bytes:
    """Returns compact JSON. It is ASCII-escaped, because strings may contain lone surrogates."""
    return json.dumps(value, separators=(",", ":")).encode()


def _dump_entry(entry: Entry) -> dict[str, Any]:
    return {**read_json(entry.header()), "body": read_json(entry.body)}


def _load_entries(listed: list[dict[str, Any]]) -> list[Entry]:
    return [_load_entry(fields, number) for number, fields in enumerate(listed, 1)]


def _load_entry(fields: dict[str, Any], number: int) -> Entry:
    header = {name: value for name, value in fields.items() if name != "body"}
    (entry,) = read_entries(dump_value(header) + b"\n" + dump_value(fields.get("body")), number)
    return entry
