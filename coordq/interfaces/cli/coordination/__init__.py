"""Commands for coordination between agents: consensus, gossip and verdicts."""
