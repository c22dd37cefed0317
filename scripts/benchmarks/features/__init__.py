"""`scripts/run.py bench`: each feature beside a peer or a floor. A module has a group of rows."""
