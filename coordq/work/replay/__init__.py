"""Durable execution: replays the stored outcomes of a handler's steps, spawns and waits."""
