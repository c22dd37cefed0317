"""Claims tasks from Redis for the free slots, and commits their outcomes."""
