"""Tasks and what runs them: handlers, workers, flows, schedules and limits."""
