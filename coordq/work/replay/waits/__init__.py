"""Suspends a run at its waits, or keeps the run in memory until they end."""
