"""Optional features by which agents agree: consensus, gossip, verdicts, memory and plans."""
