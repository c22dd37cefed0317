"""Queues, their settings and their counters: `client.queues`."""
