"""The state of a submitted flow: its steps, its progress, and what blocks it."""
