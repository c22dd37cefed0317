"""Exchanges the edits of a replica with Redis."""
