"""What joins memory with tasks, agents and plans."""
