"""Compares the records of tasks with indexes and counters, and repairs differences."""
