"""`--preload`: imports the application once, in a template process that forks the others."""
