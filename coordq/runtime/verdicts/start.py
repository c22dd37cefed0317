"""Starts judges as the main program, and ends them on SIGTERM or SIGINT."""

from __future__ import annotations

import asyncio
import signal
import sqlite3
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from coordq.background_tasks import BackgroundTasks
from coordq.client.async_api.coordination.consensus import AsyncConsensusAPI
from coordq.client.async_api.coordination.judges import AsyncJudgesAPI
from coordq.client.judge_files import create_key, read_key, write_judge_list
from coordq.consensus.byzantine.judge_list import JudgeInfo, JudgeList
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.redis_url import RedisURL
from coordq.engine.verdicts.judge_streams import JudgeStreams
from coordq.errors import Conflict, InvalidSetting
from coordq.runtime.executor.loader import load
from coordq.runtime.main_process import run_main
from coordq.runtime.verdicts.judge import Judge
from coordq.runtime.verdicts.judge_handlers import JudgeHandlers
from coordq.runtime.verdicts.judge_journal import JudgeJournal
from coordq.work.handlers.agent import Agent

REDIS_TIMEOUT_S: Final = 5.0
"""After so long without Redis a judge logs that, and tries again."""
DEV_JUDGES: Final = ("ann", "bob", "cy", "dee")


@dataclass(frozen=True, slots=True)
class JudgeSettings:
    """The options of `coordq judges run`."""

    address: RedisURL
    targets: Sequence[str]
    group: str = "default"
    file: str | None = None
    consensus: str | None = None
    operator_public_key: str | None = None
    journal: str | None = None
    concurrency: int = 16


def run_judges(settings: JudgeSettings, key_files: Sequence[Path]) -> int:
    """Runs a judge for each key until a signal comes; returns the exit code."""
    return run_main(_run_until_signal(settings, key_files, load(settings.targets).agents))


async def _run_until_signal(
    settings: JudgeSettings, key_files: Sequence[Path], agents: Sequence[Agent]
) -> int:
    running = BackgroundTasks.start_awaited(
        asyncio.gather(*(_run_judge(settings, file, agents) for file in key_files))
    )
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, running.cancel)
    try:
        with suppress(asyncio.CancelledError):
            await running
    except sqlite3.Error as error:
        raise InvalidSetting(
            f"The journal of the judge failed: {error}. Check the disk, and keep the file."
        ) from error
    return 0


async def _run_judge(settings: JudgeSettings, key_file: Path, agents: Sequence[Agent]) -> None:
    key, namespace = read_key(key_file), settings.address.namespace
    async with AsyncExitStack() as stack:
        consensus = AsyncConsensusAPI(settings.consensus, settings.address)
        stack.push_async_callback(consensus.close)
        read_list = partial(
            AsyncJudgesAPI(consensus, namespace).list,
            settings.group,
            file=settings.file,
            operator_public_key=settings.operator_public_key,
            stale=True,  # a fresh read needs the right to write
        )
        found = await read_list()
        journal = stack.enter_context(closing(JudgeJournal(_journal_path(settings, key_file))))
        known = JudgeList.decode(journal.judge_list) if journal.judge_list else found
        older, latest = sorted((known, found), key=lambda one: one.version)
        latest.check_follows(older)
        # without engine/hello: a judge may run no scripts
        engine = AsyncEngine(settings.address, redis_timeout_s=REDIS_TIMEOUT_S, name="coordq:judge")
        streams = JudgeStreams(await stack.enter_async_context(engine), settings.group)
        handlers = JudgeHandlers(agents, settings.concurrency)
        stack.push_async_callback(handlers.close)
        judge = Judge(
            key, latest, read_list=read_list, streams=streams, journal=journal, handlers=handlers
        )
        await handlers.boot()
        await streams.check_access(judge.name)
        await judge.run()


def _journal_path(settings: JudgeSettings, key_file: Path) -> Path:
    default = f"{key_file.expanduser().resolve()}.{settings.address.namespace}.{settings.group}"
    return Path(settings.journal or f"{default}.journal").expanduser()


def set_up_dev_judges(list_file: Path, namespace: str) -> list[Path]:
    """Makes a list of four judges unless it exists, and returns their key files.

    Raises Conflict for a list that was not made this way.
    """
    folder = Path(f"{list_file}.keys")
    files = {name: folder / f"{name}.key" for name in ("operator", *DEV_JUDGES)}
    if not list_file.exists():
        keys = {name: read_key(at) if at.exists() else create_key(at) for name, at in files.items()}
        judges = [JudgeInfo(name, keys[name].public_key, name, model="dev") for name in DEV_JUDGES]
        write_judge_list(
            list_file, JudgeList.create(keys["operator"], namespace=namespace, judges=judges)
        )
    elif not folder.exists():
        raise Conflict(f"{list_file} was not made by `coordq judges dev`. Name a new file.")
    return [files[name] for name in DEV_JUDGES]
