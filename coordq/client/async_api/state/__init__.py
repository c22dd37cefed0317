"""The APIs of shared plans and memory."""
