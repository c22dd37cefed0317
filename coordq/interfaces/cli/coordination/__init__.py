"""Commands for consensus, gossip, verdicts, memory and plans."""
