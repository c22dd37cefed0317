"""The journal of a task: the outcomes of its steps, spawns and waits, in their order."""
