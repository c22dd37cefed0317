"""Tasks: their options and states, and `client.tasks`."""
