"""Calls of the Lua scripts that change and read tasks."""
