"""Subscriptions of clients: `client.bus.subscribe`."""
