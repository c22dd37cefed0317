"""Circuit breakers, which stop failures from spreading."""
