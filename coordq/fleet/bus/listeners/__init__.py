"""Receives the messages for the listeners of a worker."""
