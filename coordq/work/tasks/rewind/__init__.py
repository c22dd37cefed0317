"""Runs a task that has ended again from one of its steps."""
