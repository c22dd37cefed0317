"""Sets Django up in a worker, and finds the agents of the project."""

from __future__ import annotations

import sys
from importlib import import_module

import django
from django.apps import apps
from django.db import connections
from django.utils.module_loading import module_has_submodule

from coordq.base import settings
from coordq.errors import invalid_agent
from coordq.integrations.django.conf import EXPORTED, read_settings
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.task_function import TaskFunction


def set_up() -> None:
    """Sets Django up. Raises InvalidInput (invalid-agent) if its settings name another server."""
    if not apps.ready:
        django.setup()
        connections.close_all()  # an app may have used them, and this thread runs the event loop
    values = read_settings()
    for key in EXPORTED:
        if values[key] not in {None, settings.get(key)}:
            raise invalid_agent(
                f"COORDQ[{key!r}] is set in Django's settings, which are read too late here: use "
                f"`manage.py coordq`, or set the variable COORDQ_{key} to the same value."
            )


def discover_agents() -> list[Agent]:
    """Imports the `tasks` module of each installed app and `COORDQ["IMPORTS"]`.

    Returns:
        Their agents, and the agent that runs the tasks of `django.tasks` if a backend is coordq's.
    """
    values = read_settings()
    name = values["AUTODISCOVER"]
    configs = apps.get_app_configs() if name else ()
    names = [f"{app.name}.{name}" for app in configs if module_has_submodule(app.module, name)]
    names += values["IMPORTS"]
    for module in names:
        import_module(module)
    prefixes = tuple(f"{module}." for module in names)
    # These modules, and all their submodules that have been imported.
    modules = [
        module for name, module in sys.modules.copy().items() if f"{name}.".startswith(prefixes)
    ]
    module_globals = [value for module in modules for value in vars(module).values()]
    # isinstance() would evaluate Django's lazy objects
    agents = [value for value in module_globals if issubclass(type(value), Agent)]
    agents += [value.handler.agent for value in module_globals if type(value) is TaskFunction]
    if django.VERSION >= (6,):
        from coordq.integrations.django.backend import backend_agents

        agents += backend_agents()
    return list(dict.fromkeys(agents))
