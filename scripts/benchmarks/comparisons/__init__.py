"""Benchmarks that compare coordq with other task queues."""
