"""Optional support for other libraries: RQ and Sentry."""
