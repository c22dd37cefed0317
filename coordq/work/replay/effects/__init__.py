"""Sees the effects outside steps, and holds a replay that would repeat one."""
