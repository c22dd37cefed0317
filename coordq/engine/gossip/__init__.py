"""Gossip: one member on the network, and the values that it reports."""
