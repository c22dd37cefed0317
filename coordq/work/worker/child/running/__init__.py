"""Runs the handler of a claimed task, and decides the task's outcome."""
