"""Exports metrics in the format of Prometheus."""
