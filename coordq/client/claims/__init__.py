"""Operations of agents that take tasks without a worker, shared by both clients."""
