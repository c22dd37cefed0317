"""Placement of tasks on shards, outboxes between shards, and permits for shared limits."""
