"""Gossip between workers, supervisors and clients, which needs no Redis."""
