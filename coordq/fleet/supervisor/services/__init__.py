"""The leader's services for tasks, workers, flows and schedules."""
