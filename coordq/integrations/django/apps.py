"""The app's configuration, which registers the system check."""

from __future__ import annotations

from django.apps import AppConfig
from django.core import checks

from coordq.integrations.django.conf import check_settings, prepare_eager_mode

# Import `sending` now, to register its fork hook. After a fork, that hook marks the open database
# transactions as inherited. Importing a task would also load `sending`, but the process may fork
# before then.
from coordq.work.handlers import sending  # noqa: F401


class CoordqConfig(AppConfig):
    """The app has no models, and neither connects nor imports tasks when Django starts."""

    name = "coordq.integrations.django"
    label = "coordq"

    def ready(self) -> None:
        checks.register(check_settings, "coordq")
        prepare_eager_mode()
