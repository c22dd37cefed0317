"""Rewinds an ended or held task, so that it runs again from one of its steps."""
