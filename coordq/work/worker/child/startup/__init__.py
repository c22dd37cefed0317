"""Loads the application's agents and publishes their tasks, before the first claim."""
