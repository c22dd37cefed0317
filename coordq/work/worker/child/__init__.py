"""A worker's child process, which claims tasks and runs their handlers."""
