"""What several APIs, the workers and the supervisor share."""
