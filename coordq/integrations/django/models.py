"""The table of the outbox."""

from __future__ import annotations

from django.db import models


class UnsentTask(models.Model):
    """A task whose transaction has committed, and which Redis may not have yet."""

    id: models.CharField[str, str] = models.CharField(primary_key=True, max_length=22)
    """Sorts the rows by age. It is not the task's ID, which a caller may use twice."""
    namespace: models.TextField[str, str] = models.TextField()
    task: models.TextField[str, str] = models.TextField()
    """The task's ID, name, options and arguments, as JSON."""
    due_ms: models.BigIntegerField[int, int] = models.BigIntegerField()
    """When a worker sends the task, in milliseconds since 1970."""
    error: models.TextField[str, str] = models.TextField(default="")
    """Why a worker's last attempt to send the task has failed."""

    class Meta:
        """The model has no pages in the admin, and so needs no permissions."""

        default_permissions = ()

    def __str__(self) -> str:
        return self.id
