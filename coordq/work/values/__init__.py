"""Converts arguments and results to JSON and back, so that a value arrives unchanged."""
