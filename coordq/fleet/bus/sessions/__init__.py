"""Conversations of several agents: `client.sessions`."""
