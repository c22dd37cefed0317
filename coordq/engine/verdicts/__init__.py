"""What verdicts need of Redis: their keys, the streams of judges, and a judge's user."""
