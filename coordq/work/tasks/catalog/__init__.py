"""The catalog: what workers have declared about their tasks."""
