"""Turns tracing on in a process whose environment asks for it."""

from __future__ import annotations

import logging

from coordq.base import features, settings
from coordq.errors import InvalidSetting


def start_from_environment(*, own_process: bool = False) -> None:
    """Turns tracing on if the variables of OpenTelemetry ask for it.

    Args:
        own_process: The process is a worker or a command, so nobody else may set up the SDK.
    """
    if not settings.wants_traces():
        return
    try:
        with features.loading:
            from coordq.integrations.opentelemetry import start
    except InvalidSetting as error:
        if own_process:  # in an application the variables may be meant for other libraries
            logging.getLogger("coordq").warning("OTEL_* variables are set. %s", error)
        return
    start(own_process=own_process)
