"""Answers a task's only pending approval by its request, which a second approval requires."""

from __future__ import annotations

from typing import Any

from coordq import Client


def approve_pending(client: Client, task_id: str, **answer: Any) -> None:
    (request,) = client.tasks.approvals(task_id)
    client.tasks.approve(task_id, request=request.id, **answer)


def reject_pending(client: Client, task_id: str, **answer: Any) -> None:
    (request,) = client.tasks.approvals(task_id)
    client.tasks.reject(task_id, request=request.id, **answer)
