"""The processes behind a verdict: judges, and the collector that runs in every worker."""
