"""The memory of agents: entries in three tiers, and their search."""
