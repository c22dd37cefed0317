"""The output stream of a task: what `ctx.emit` writes and `client.tasks.stream` reads."""
