"""Restores the files that finished steps have written, or holds a task that lacks them."""
