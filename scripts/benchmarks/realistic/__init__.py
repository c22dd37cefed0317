"""Benchmarks in the conditions of users: default settings, a network, and tasks that take time."""
