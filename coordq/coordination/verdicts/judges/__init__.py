"""The process of a judge, and the signed list of judges: `client.judges`."""
