"""The worker: a parent process that sends heartbeats, and its child processes."""
