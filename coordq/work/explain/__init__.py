"""Explains why a task or a flow is not running: `client.tasks.why`."""
