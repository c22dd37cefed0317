"""Circuit breakers, retry budgets and bulkheads: they stop failures from spreading."""
