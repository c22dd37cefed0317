"""The app's configuration, which registers the system checks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.core import checks
from django.db import Error, connections

from coordq.integrations.django.conf import check_settings, prepare_eager_mode

# Import `sending` now, to register its fork hook. After a fork, that hook marks the open database
# transactions as inherited. Importing a task would also load `sending`, but the process may fork
# before then.
from coordq.work.handlers import sending  # noqa: F401


class CoordqConfig(AppConfig):
    """The app neither connects nor imports tasks when Django starts."""

    name = "coordq.integrations.django"
    label = "coordq"

    def ready(self) -> None:
        checks.register(check_settings, "coordq")
        checks.register(check_outboxes, "coordq", deploy=True)
        prepare_eager_mode()


def check_outboxes(
    *, databases: Sequence[str] | None = None, **_: Any
) -> list[checks.CheckMessage]:
    """Reports the databases that have no outbox yet, for `manage.py check --deploy`."""
    from coordq.integrations.django import outbox

    configured = getattr(settings, "COORDQ", {})
    if isinstance(configured, dict) and not configured.get("ENQUEUE_ON_COMMIT", True):
        return []
    messages: list[checks.CheckMessage] = []
    for alias in filter(outbox.belongs_in, databases or connections):
        try:
            if not outbox.has_table(alias):
                text = f"The database {alias!r} has no outbox, so a crash can lose a task."
                hint = f"Run `manage.py migrate coordq --database {alias}`."
                messages.append(checks.Error(text, hint=hint, id="coordq.E003"))
        except Error as error:  # The check may run where there is no database, as in a build.
            text = f"The outbox of the database {alias!r} could not be checked: {error}"
            messages.append(checks.Warning(text, id="coordq.W001"))
    return messages
