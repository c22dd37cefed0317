"""Commands for tasks, queues, flows, schedules, limits and workers."""
