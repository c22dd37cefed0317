"""What workers, supervisors and spawners share as processes: logs, health and shutdown."""
