"""Delivery of messages in causal order."""
