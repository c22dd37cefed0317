"""Implements `--preload`, which imports the application only once.

The import happens in a *template process*, from which the worker's children and the processes of
isolated tasks are forked. Without the option, isolated tasks have a template that has only imported
coordq.
"""
