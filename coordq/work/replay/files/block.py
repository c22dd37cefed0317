"""The context manager that `ctx.workspace` returns.

The block begins and ends with a step of its own. The first step stores the folder's path, and the
last step stores what has changed since the handler's last step.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coordq.base.handler_state import current_workspace
from coordq.errors import InvalidInput, InvalidOption
from coordq.work.journal.summary import RECORD
from coordq.work.journal.workspaces.private_folder import workspace_path
from coordq.work.replay.errors.final_errors import mark_final
from coordq.work.replay.files.workspace import Workspace
from coordq.work.replay.files.workspace_folder import STEP_KEY
from coordq.work.replay.files.written_files import install_audit_hook

if TYPE_CHECKING:
    from coordq.work.handlers.context import Context

# ruff: noqa: SLF001 - this module is a part of `Context`


class WorkspaceBlock:
    """A `with` or `async with` block that yields the path of the task's workspace."""

    def __init__(self, ctx: Context[Any], exclude: Sequence[str]) -> None:
        self._ctx = ctx
        self._exclude = exclude
        is_list = isinstance(exclude, list | tuple | set | frozenset)
        if not is_list or not all(isinstance(pattern, str) for pattern in exclude):
            message = f'exclude={exclude!r:.80}: give a list of patterns, such as ["node_modules"].'
            raise mark_final(InvalidOption(message, option="exclude"))
        self._workspace: Workspace

    def __enter__(self) -> Path:
        workspace = self._prepare(is_async=False)
        stored_path = self._record(STEP_KEY, str(workspace.path))
        workspace.run.backend.run_blocking(self._open(stored_path))
        current_workspace.set(workspace)
        return workspace.path

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        run_blocking = self._workspace.run.backend.run_blocking
        try:
            if error_type is None:
                run_blocking(self._workspace.wait_for_steps())
                self._record(f"{STEP_KEY} end")
        finally:
            current_workspace.set(None)
            run_blocking(self._workspace.close())

    async def __aenter__(self) -> Path:
        workspace = self._prepare(is_async=True)
        await self._open(await self._record(STEP_KEY, str(workspace.path)))
        current_workspace.set(workspace)
        return workspace.path

    async def __aexit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type is None:
                await self._workspace.wait_for_steps()
                await self._record(f"{STEP_KEY} end")
        finally:
            current_workspace.set(None)
            await self._workspace.close()

    def _prepare(self, *, is_async: bool) -> Workspace:
        """Checks that the block may begin here, and returns its workspace, still unopened."""
        ctx = self._ctx
        is_awaited = ctx._is_awaited()
        run = ctx._durable_run("workspace")
        ctx._refuse_inside_step("workspace")
        if is_async and not is_awaited:
            raise self._mistake("A `def` task has to write `with ctx.workspace()`.")
        if is_awaited and not is_async:
            raise self._mistake("An async task has to write `async with ctx.workspace()`.")
        if run.enclosing is not None:
            raise self._mistake(
                "A LangGraph node cannot open a workspace. Open it around the graph."
            )
        install_audit_hook()
        may_chdir = ctx._handler is None or ctx._handler.declares_isolation
        self._workspace = Workspace(run, workspace_path(ctx.task_id), ctx.log, may_chdir=may_chdir)
        return self._workspace

    def _mistake(self, message: str) -> Exception:
        return self._ctx._fail(mark_final(InvalidInput(message)))

    def _record(self, key: str, value: str | None = None) -> Any:
        """Stores a value as a step. A replay gets the earlier value instead."""
        # A handler that continues from a checkpoint may have skipped earlier blocks.
        key = f"{key} {self._workspace.run.checkpoints.state_digest_if_read}".strip()
        step = self._ctx.step._with(max_attempts=1, is_record=True, step_summary=RECORD)
        return step(key, lambda: value)

    async def _open(self, stored_path: str) -> None:
        run = self._workspace.run
        if run.workspace is not None:
            raise self._mistake(
                "A task has one workspace at a time. Use a subfolder or a child task."
            )
        path = str(self._workspace.path)
        if path != stored_path and path not in run.journal.may_be_missing:
            problem = f"The task's workspace was at {stored_path}, but here it would be at {path}"
            advice = "Give all workers the same COORDQ_WORKSPACE_DIR or temporary folder"
            if run.dry_replay is None:
                raise run.order.hold_for_files([path], problem, advice)
            run.dry_replay.workspace_mismatch = f"{problem}. Set COORDQ_WORKSPACE_DIR to match"
        await self._workspace.open(self._exclude)
