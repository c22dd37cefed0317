"""Resumes a task that is held because the current code does not match its journal."""
