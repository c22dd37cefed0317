"""Formats what commands print: tables, fields, live views."""
