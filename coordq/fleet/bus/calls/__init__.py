"""Calls of the Lua scripts of the bus."""
