"""Flows that are written as YAML or JSON."""
