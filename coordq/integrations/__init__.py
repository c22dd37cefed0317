"""Optional support for agent frameworks, Django, OpenTelemetry, RQ and Sentry."""
