"""Waits for the results of tasks and flows, and follows their progress."""
