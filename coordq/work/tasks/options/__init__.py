"""The options of a task: their table, their validation, and how they are merged and stored."""
