"""Keeps what a handler does to its process away from the worker and from other tasks."""
