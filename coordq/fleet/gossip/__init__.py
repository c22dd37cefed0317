"""Gossip in a fleet: keys, seeds, and the member that a process runs."""
