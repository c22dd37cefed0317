"""RQ's jobs on coordq's workers."""
