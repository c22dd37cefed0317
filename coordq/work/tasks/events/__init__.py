"""The stream of events of tasks, workers and the fleet."""
