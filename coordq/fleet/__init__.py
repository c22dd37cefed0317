"""Many workers and agents: supervisors, groups of workers, messages, routing and breakers."""
