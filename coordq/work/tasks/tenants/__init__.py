"""Tenants and their shares of the queues: `client.tenants`."""
