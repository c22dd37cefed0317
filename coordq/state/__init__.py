"""Shared plans and memory: their rules and their calls, without I/O."""
