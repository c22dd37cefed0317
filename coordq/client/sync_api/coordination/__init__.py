"""The APIs of the sync client for consensus, gossip and verdicts."""
