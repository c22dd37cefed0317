"""Erases a job or a tenant. Start with `erasure.py`."""
