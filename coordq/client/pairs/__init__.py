"""What is written twice, since it shares connections on one side and blocks on the other."""
