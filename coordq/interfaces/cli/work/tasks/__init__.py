"""Commands for single tasks."""
