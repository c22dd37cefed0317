"""Runs a task once, and reports what a crash would do to it. See README.md."""
