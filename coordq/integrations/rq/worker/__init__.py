"""`coordq rq worker`: RQ's own code runs its jobs; coordq claims, fences and recovers them."""
