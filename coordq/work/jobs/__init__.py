"""Jobs: a first task and all that it causes."""
