"""Remembers task templates, so that each is made once."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from coordq.work.options import DEFAULTS, TaskTemplate, make_template

_CACHE_MAX: Final = 1024


class TaskTemplateCache:
    """Templates by task name and options. Thread-safe."""

    def __init__(self) -> None:
        self._by_name: dict[str, TaskTemplate] = {}
        self._by_options: dict[Any, TaskTemplate] = {}

    def get_default(self, name: str) -> TaskTemplate:
        """The template for tasks called `name` without options.

        Raises InvalidInput (invalid-name).
        """
        found = self._by_name.get(name) if type(name) is str else None
        return found or self._remember(self._by_name, name, make_template(name, DEFAULTS))

    def get(self, name: str, options: Mapping[str, Any]) -> TaskTemplate:
        """The template for a task name and options.

        Raises InvalidOption, InvalidInput (invalid-name).
        """
        try:
            # with the types, since 1 == True: an invalid value must not find a valid one
            cache_key = (name, *options.items(), *map(type, options.values()))
            found = self._by_options.get(cache_key)
        except TypeError:  # an option is not hashable, such as a mapping
            return make_template(name, DEFAULTS.merge(**options))
        return found or self._remember(
            self._by_options, cache_key, make_template(name, DEFAULTS.merge(**options))
        )

    @staticmethod
    def _remember(cache: dict[Any, TaskTemplate], key: Any, made: TaskTemplate) -> TaskTemplate:
        if len(cache) >= _CACHE_MAX:
            cache.clear()
        cache[key] = made
        return made
