"""A task that is checked now and enqueued later, possibly by another process."""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from coordq.base.json_fields import read_json
from coordq.work.tasks.calls.enqueue import TaskRequest
from coordq.work.tasks.options.model import TaskTemplate
from coordq.work.tasks.options.spec import read_spec

_TEMPLATE_FIELDS: Final = (
    "spec_line",
    "delay",
    "on_full",
    "reject_duplicate",
    "force",
    "on_duplicate",
)


class PreparedTask(NamedTuple):
    """Everything that an enqueue sends to Redis."""

    request: TaskRequest
    parents: tuple[str, ...] = ()
    """The IDs in `depends_on`."""
    delay_ms: int = 0
    """How long the task waits after its parents have ended."""

    def to_json(self) -> str:
        """Returns the task as ASCII text, which any database can store."""
        request = self.request
        return json.dumps(
            {
                "id": request.id,
                "template": {name: getattr(request.template, name) for name in _TEMPLATE_FIELDS},
                "args": request.args.decode(),
                "parents": self.parents,
                "delay_ms": self.delay_ms,
            }
        )

    @classmethod
    def from_json(cls, text: str) -> PreparedTask:
        """Reverses `to_json`. The result does not wait for room in a full queue."""
        stored = read_json(text)
        fields = {name: stored["template"][name] for name in _TEMPLATE_FIELDS}
        spec = read_spec(fields["spec_line"].encode())
        template = TaskTemplate(spec=spec, on_full_timeout_s=0, **fields)
        request = TaskRequest(stored["id"], template, stored["args"].encode())
        return cls(request, tuple(stored["parents"]), stored["delay_ms"])
