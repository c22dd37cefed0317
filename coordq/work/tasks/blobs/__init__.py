"""Large values: arguments and results that are kept in a blob store instead of Redis."""
