"""Load balancers that choose among agents."""
