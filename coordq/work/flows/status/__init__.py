"""The state of a submitted flow: its nodes, its progress, and what blocks it."""
