"""The APIs of the async client for consensus, gossip and verdicts."""
