"""Runs the steps of a handler, with their retries and limits."""
