"""Sets Django up in a worker, and finds the agents of the project."""

from __future__ import annotations

import sys
from functools import cache
from importlib import import_module

import django
from django.apps import apps
from django.conf import settings as django_settings
from django.core import checks
from django.db import connections
from django.utils.module_loading import import_string, module_has_submodule

from coordq.base import settings
from coordq.errors import invalid_agent
from coordq.integrations.django.conf import EXPORTED, read_settings
from coordq.work.handlers.agent import Agent, imported_agents


def set_up() -> None:
    """Sets Django up.

    Raises InvalidInput (invalid-agent) if the `COORDQ` setting conflicts with the values that this
    process already uses, such as the Redis URL.
    """
    is_first = not apps.ready
    if is_first:
        django.setup()
    values = read_settings()
    for key in EXPORTED:
        in_use = settings.get(key)
        # A URL with a hidden password comes from a worker, which has made this check itself.
        if values[key] not in {None, in_use} and "***" not in (in_use or ""):
            raise invalid_agent(
                f"COORDQ[{key!r}] is set in Django's settings, which are read too late here: use "
                f"`manage.py coordq`, or set the variable COORDQ_{key} to the same value."
            )
    _run_system_checks()
    if is_first:
        # Close this thread's database connections. From now on, the thread only runs the event
        # loop.
        connections.close_all()


def discover_agents() -> list[Agent]:
    """Imports the project as a worker does, and returns its agents.

    It imports the `tasks` module of each installed app and `COORDQ["IMPORTS"]`. Then it runs
    Django's system checks, which import the URLconf and the views.

    Returns:
        The agents of all imported modules, plus the agent that runs `django.tasks` tasks if the
        project uses coordq's backend.
    """
    values = read_settings()
    name = values["AUTODISCOVER"]
    configs = apps.get_app_configs() if name else ()
    names = [f"{app.name}.{name}" for app in configs if module_has_submodule(app.module, name)]
    for module in (*names, *values["IMPORTS"]):
        import_module(module)
    _run_system_checks()
    return [*imported_agents(), *_backend_agents()]


@cache
def _run_system_checks() -> None:
    """Runs Django's system checks, only because they import the URLconf and the views.

    Projects may rely on those imports to register tasks and signal receivers. The check results are
    ignored, so a failed check does not stop the worker.
    """
    checks.run_checks(databases=[])


def _backend_agents() -> list[Agent]:
    backends = getattr(django_settings, "TASKS", None)
    for backend in backends.values() if isinstance(backends, dict) else ():
        if isinstance(backend, dict) and "BACKEND" in backend:
            import_string(backend["BACKEND"])
    # Import coordq's backend only if the project uses it, since `django.tasks` may not exist.
    if "coordq.integrations.django.backend" not in sys.modules:
        return []
    from coordq.integrations.django.backend import backend_agents

    return backend_agents()
