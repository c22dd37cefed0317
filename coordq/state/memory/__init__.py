"""The memory of agents: entries, tiers and ranking."""
