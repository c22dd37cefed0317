"""How much work there is for workers: the figure by which they are scaled."""
