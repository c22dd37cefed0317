"""Reports progress, log lines, timings and warnings about running tasks."""
