"""What lets tasks and limits work across shards."""
