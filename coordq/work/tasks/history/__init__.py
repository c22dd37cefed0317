"""The history of ended tasks, statistics for each task name, and deploys."""
