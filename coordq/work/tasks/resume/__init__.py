"""Lets a held task go on with code that does not fit its journal."""
