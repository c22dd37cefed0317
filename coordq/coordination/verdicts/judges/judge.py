"""A judge process: it connects the state machine of each decision to streams, handlers and disk."""

from __future__ import annotations

import asyncio
import logging
import signal
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from coordq.base import clock
from coordq.base.background_tasks import BackgroundTasks, wait_for_event
from coordq.base.names import check_name
from coordq.coordination.consensus.api import AsyncConsensusAPI
from coordq.coordination.verdicts.judges.api import AsyncJudgesAPI
from coordq.coordination.verdicts.judges.files import create_key, read_key, write_judge_list
from coordq.coordination.verdicts.judges.handlers import JudgeHandlers
from coordq.coordination.verdicts.judges.journal import JudgeJournal
from coordq.coordination.verdicts.model import TIMEOUT_MAX_S
from coordq.coordination.verdicts.protocol.decision import Decision
from coordq.coordination.verdicts.protocol.judge_list import (
    JudgeInfo,
    JudgeList,
    check_follows,
    new_judge_list,
)
from coordq.coordination.verdicts.protocol.judge_machine import JudgeActions, JudgeMachine
from coordq.coordination.verdicts.protocol.messages import decision_id_of, digest_of
from coordq.coordination.verdicts.protocol.signing_key import SigningKey
from coordq.coordination.verdicts.streams import (
    CLOSE,
    OPEN,
    SIGNED,
    WORKERS,
    BatchSender,
    JudgeStreams,
    read_or_pause,
)
from coordq.engine.async_engine import AsyncEngine
from coordq.engine.redis_url import RedisURL
from coordq.errors import (
    Conflict,
    CoordqError,
    InvalidInput,
    InvalidOption,
    InvalidSetting,
    NotFound,
    RedisFull,
    RedisUnreachable,
    invalid_agent,
)
from coordq.fleet.agents.calls import register_agent
from coordq.fleet.agents.model import make_profile
from coordq.work.handlers.agent import Agent
from coordq.work.handlers.handler import HandlerTable
from coordq.work.process.main_process import run_main
from coordq.work.process.spawner_link import SpawnerLink
from coordq.work.worker.child.startup.loader import load

OPEN_MAX: Final = 10_000
OPEN_BYTES_MAX: Final = 256 * 1024 * 1024
"""The maximum total size of the arguments of all open decisions."""
RESULT_KEPT_MS: Final = TIMEOUT_MAX_S * 1000
LIST_EVERY_S: Final = 5.0
EXPIRY_MAX_MS: Final = (TIMEOUT_MAX_S + 3600) * 1000
UNWANTED_AFTER_S: Final = 120.0
"""How long a judge keeps a decision in memory after the last request for it from a worker.

If a worker asks again later, the decision is restored from the judge's journal.
"""
_log: Final = logging.getLogger("coordq.verdicts")
REDIS_TIMEOUT_S: Final = 5.0
"""How long a judge waits for Redis before it logs a warning and retries."""
REGISTER_EVERY_S: Final = 10.0
DEV_JUDGES: Final = ("ann", "bob", "cy", "dee")


class _OpenDecision:
    """A decision that this judge takes part in, with its running handlers and its timer."""

    def __init__(self, machine: JudgeMachine) -> None:
        self.machine = machine
        self.asked_at = clock.monotonic()
        self.handlers = BackgroundTasks()
        self.timer: asyncio.TimerHandle | None = None
        self.wake_at_ms: int | None = None


class Judge:
    """A judge process, which votes in every decision for which it was chosen.

    Raises NotFound (judge-not-found) if the judge's key is not in the list of judges.
    """

    def __init__(
        self,
        key: SigningKey,
        judge_list: JudgeList,
        *,
        read_list: Callable[[], Awaitable[JudgeList]],
        streams: JudgeStreams,
        journal: JudgeJournal,
        handlers: JudgeHandlers,
    ) -> None:
        self.name = _name_in(judge_list, key)
        self._key = key
        self._list = judge_list
        self._read_list = read_list
        self._list_is_old = asyncio.Event()
        self._streams = streams
        self._journal = journal
        self._handlers = handlers
        self._sender = BatchSender(streams, self.name)
        self._open: dict[str, _OpenDecision] = {}
        self._open_bytes = 0

    async def run(self) -> None:
        """Runs the judge until it is cancelled or its journal fails."""
        await self._use_list(self._list)
        # Commit the journal before each send, so that a vote is on disk before other judges see it.
        sending = self._sender.run(before_sending=self._journal.commit)
        loops = list(map(BackgroundTasks.start_awaited, (sending, self._read(), self._maintain())))
        try:
            await asyncio.gather(*loops)
        finally:
            for loop in loops:
                loop.cancel()
            for decision_id in list(self._open):
                self._close(decision_id)
            await asyncio.wait(loops)

    async def _use_list(self, judge_list: JudgeList) -> None:
        await self._journal.save_judge_list(judge_list.encode())
        self._list = judge_list
        active = [judge.name for judge in judge_list.active]
        self._streams.follow(name for name in active if name != self.name)
        state = "ready" if self.name in active else "not asked: it is excluded or removed"
        _log.info(
            "judge %s is %s, with version %d of the list", self.name, state, judge_list.version
        )

    async def _maintain(self) -> None:
        """Periodically reloads the judge list, and drops expired or abandoned decisions."""
        while True:
            await asyncio.sleep(0.2)
            await wait_for_event(self._list_is_old, LIST_EVERY_S)
            self._list_is_old.clear()
            try:
                latest = await self._read_list()
                check_follows(latest, self._list)
                if latest.version > self._list.version:
                    await self._use_list(latest)
            except CoordqError as error:
                _log.warning("version %d of the list stays in use: %s", self._list.version, error)
            now_ms = clock.now_ms()
            unwanted_at = clock.monotonic() - UNWANTED_AFTER_S
            for decision_id, opened in list(self._open.items()):
                has_expired = opened.machine.decision.expires_at_ms <= now_ms
                if has_expired or opened.asked_at < unwanted_at:
                    self._close(decision_id)
            await self._journal.delete_expired(now_ms)

    async def _read(self) -> None:
        while True:
            for sender, kind, message in await read_or_pause(self._streams):
                try:
                    await self._receive(sender, kind, message)
                except CoordqError as error:
                    _log.warning("a request is ignored: %s", error)
                    if (error.facts.get("list_version") or 0) > self._list.version:
                        self._list_is_old.set()

    async def _receive(self, sender: str, kind: bytes, message: bytes) -> None:
        if sender != WORKERS:
            if opened := self._open.get(decision_id_of(message) or ""):
                self._act(opened, opened.machine.receive(message, sender, clock.now_ms()))
        elif kind == OPEN:
            await self._take_request(message)
        elif kind == CLOSE:
            self._close(message.decode(errors="replace"))

    async def _take_request(self, message: bytes) -> None:
        """Handles a worker's request for a verdict, by opening the decision if it is new.

        A worker repeats its request for as long as it waits.
        """
        decision = Decision.decode(message, self._list)
        if self.name not in decision.judges:
            return
        if decision.id not in self._open:
            records = await self._journal.read(decision.id)
            # Check for expiry only after reading the journal. If the decision expired during the
            # read, its records may have been deleted, and this judge would not know how it had
            # already voted.
            self._check_request(decision)
            self._open[decision.id] = _OpenDecision(JudgeMachine(decision, self._key, records))
            self._open_bytes += len(decision.arguments)
        opened = self._open[decision.id]
        opened.asked_at = clock.monotonic()
        self._act(opened, opened.machine.tick(clock.now_ms()))

    def _check_request(self, decision: Decision) -> None:
        now_ms = max(clock.now_ms(), self._journal.deleted_until_ms)
        if not now_ms < decision.expires_at_ms <= now_ms + EXPIRY_MAX_MS:
            raise InvalidInput(
                f"Task {decision.request_id} has expired, or expires in more than a day. "
                "If that happens often, check the clock of this machine.",
                code="invalid-decision",
            )
        if len(self._open) >= OPEN_MAX or self._open_bytes >= OPEN_BYTES_MAX:
            raise InvalidInput(
                f"Task {decision.request_id} must wait: {len(self._open)} decisions are open.",
                code="invalid-decision",
            )

    def _act(self, opened: _OpenDecision, actions: JudgeActions) -> None:
        """Carries out the actions that the state machine has returned."""
        decision = opened.machine.decision
        if self._open.get(decision.id) is not opened:
            # A handler or timer may complete after its decision was closed. Drop its actions, even
            # if the decision has since been reopened with a new state machine.
            return
        for record in actions.persist:
            self._journal.add(decision.id, decision.expires_at_ms, record)
        for message in actions.send:
            self._sender.send(SIGNED, message)
        if actions.run_task:
            opened.handlers.start(self._answer(opened))
        if actions.judge_value is not None:
            opened.handlers.start(self._judge(opened, actions.judge_value))
        self._set_timer(opened, opened.machine.wake_at_ms)

    def _set_timer(self, opened: _OpenDecision, wake_at_ms: int | None) -> None:
        """Schedules the next `tick` of the state machine, or none if `wake_at_ms` is None."""
        if wake_at_ms == opened.wake_at_ms:
            return
        if opened.timer is not None:
            opened.timer.cancel()
        opened.wake_at_ms = wake_at_ms
        opened.timer = None
        if wake_at_ms is not None:
            delay_s = max(1, wake_at_ms - clock.now_ms()) / 1000
            opened.timer = asyncio.get_running_loop().call_later(delay_s, self._tick, opened)

    def _tick(self, opened: _OpenDecision) -> None:
        opened.wake_at_ms = None
        self._act(opened, opened.machine.tick(clock.now_ms()))

    async def _answer(self, opened: _OpenDecision) -> None:
        value = await self._handlers.answer(opened.machine.decision)
        if value is not None:
            value = await self._first_result(opened.machine.decision, None, value)
        self._act(opened, opened.machine.answered(value, clock.now_ms()))

    async def _judge(self, opened: _OpenDecision, value: bytes) -> None:
        accepted = await self._handlers.accepts(opened.machine.decision, value)
        if accepted is not None:
            result = b"true" if accepted else b"false"
            first_result = await self._first_result(opened.machine.decision, value, result)
            accepted = first_result == b"true"
        self._act(opened, opened.machine.judged(value, bool(accepted), clock.now_ms()))

    async def _first_result(self, decision: Decision, judged: bytes | None, result: bytes) -> bytes:
        """Returns the result that this judge first gave for the same task ID and input.

        A dishonest worker could ask about one task repeatedly, until it gets the answer that it
        wants. Always giving the first result prevents that.

        Args:
            decision: The current decision.
            judged: The answer that was judged, or None if the task itself was run.
            result: What the handler has returned this time.
        """
        inputs = digest_of(digest_of(judged) + decision.arguments).hex()
        question = f"{decision.request_id} {decision.task} {inputs}"
        return await self._journal.first_result(question, result, clock.now_ms() + RESULT_KEPT_MS)

    def _close(self, decision_id: str) -> None:
        if opened := self._open.pop(decision_id, None):
            self._open_bytes -= len(opened.machine.decision.arguments)
            self._set_timer(opened, None)
            opened.handlers.cancel()
            for name, evidence in opened.machine.tally.evidence.items():
                # Log the evidence here as well, because the workers that normally store it are not
                # trusted and could suppress it.
                _log.warning("judge %s equivocated; evidence: %s", name, evidence.encode().decode())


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
    spawner_fds: tuple[int, ...] = ()


def run_judges(settings: JudgeSettings, key_files: Sequence[Path]) -> int:
    """Runs a judge for each key until a signal comes; returns the exit code."""
    return run_main(_run_until_signal(settings, key_files, load(settings.targets)))


async def _run_until_signal(
    settings: JudgeSettings, key_files: Sequence[Path], agents: Sequence[Agent]
) -> int:
    starting = set(key_files)

    def on_ready(key_file: Path) -> None:
        starting.remove(key_file)
        if not starting:
            link.report_ready()

    def stop() -> None:
        running.cancel()

    link = SpawnerLink(settings.spawner_fds, on_exit=stop)
    link.watch()
    running = BackgroundTasks.start_awaited(
        asyncio.gather(*(_run_judge(settings, file, agents, on_ready) for file in key_files))
    )
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop)
    try:
        with suppress(asyncio.CancelledError):
            await running
    except sqlite3.Error as error:
        raise InvalidSetting(
            f"The journal of the judge failed: {error}. Check the disk, and keep the file."
        ) from error
    return 0


async def _run_judge(
    settings: JudgeSettings,
    key_file: Path,
    agents: Sequence[Agent],
    on_ready: Callable[[Path], None],
) -> None:
    key = read_key(key_file)
    namespace = settings.address.namespace
    async with AsyncExitStack() as stack:
        consensus = AsyncConsensusAPI(settings.consensus, settings.address)
        stack.push_async_callback(consensus.close)
        read_list = partial(
            AsyncJudgesAPI(consensus, namespace).list,
            settings.group,
            file=settings.file,
            operator_public_key=settings.operator_public_key,
            # Allow a stale read, because a linearizable read needs write access on older etcd
            # versions.
            stale=True,
        )
        published = await read_list()
        journal = stack.enter_context(closing(JudgeJournal(_journal_path(settings, key_file))))
        # Use the newer of two judge lists: the published list, or the copy in this judge's journal
        # file. The published list can be the older one after a stale read or a rollback.
        known = JudgeList.decode(journal.judge_list) if journal.judge_list else published
        older, latest = sorted((known, published), key=lambda judge_list: judge_list.version)
        check_follows(latest, older)
        # Create the engine directly, without the usual handshake. The handshake runs the script
        # engine/hello, and a judge's Redis user is not allowed to run scripts.
        engine = AsyncEngine(settings.address, redis_timeout_s=REDIS_TIMEOUT_S, name="coordq:judge")
        engine.limit_only_retries(REDIS_TIMEOUT_S)
        # Do not wait for Redis's replicas (WAIT), because votes are already saved on the local
        # disk.
        engine.durability.ignore()
        streams = JudgeStreams(await stack.enter_async_context(engine), settings.group)
        handlers = JudgeHandlers(_own_agents(_name_in(latest, key), agents), settings.concurrency)
        stack.push_async_callback(handlers.close)
        judge = Judge(
            key, latest, read_list=read_list, streams=streams, journal=journal, handlers=handlers
        )
        await handlers.boot()
        await streams.check_access(judge.name)
        background = BackgroundTasks()
        stack.push_async_callback(background.close)
        background.start(_stay_registered(engine, judge.name))
        on_ready(key_file)
        await judge.run()


def _name_in(judge_list: JudgeList, key: SigningKey) -> str:
    """Returns the name of the judge with this key. Raises NotFound (judge-not-found)."""
    for judge in judge_list.judges:
        if judge.public_key == key.public_key:
            return judge.name
    raise NotFound(
        f"No judge of the group {judge_list.group!r} has the public key {key.public_key}. "
        "Ask its operator to run `coordq judges admit`.",
        code="judge-not-found",
    )


def _own_agents(judge: str, agents: Sequence[Agent]) -> Sequence[Agent]:
    """Returns the agent named after the judge, or all agents if there is no such agent.

    Raises InvalidInput (invalid-agent) if several of the agents define the same task.
    """
    own = [agent for agent in agents if agent.name == judge] or agents
    if shared := HandlerTable(one for agent in own for one in agent.handlers.values()).shared:
        raise invalid_agent(
            f"Several agents have the task {min(shared)!r}, and none has the name of the judge "
            f"{judge!r}. Give judges the names of their agents, or load only one, as FILE:AGENT."
        )
    return own


async def _stay_registered(engine: AsyncEngine, name: str) -> None:
    """Keeps a judge in the agent registry, with no tasks because a judge claims none."""
    profile = make_profile(name, role="judge", ttl=3 * REGISTER_EVERY_S)
    while True:
        try:
            # `expected_version=0` lets the judge create or renew its own entry, but no other. A
            # regular agent may have the same name. Renewing that agent's entry would show it as
            # online even after its workers have stopped.
            await engine.run(register_agent(name, profile, expected_version=0))
        except (RedisUnreachable, RedisFull) as error:
            _log.debug("judge %s will register later: %s", name, error)
        # Registration is optional, so give up on any other error. For example, the Redis user from
        # `coordq acl judge` is not allowed to run the registration script.
        except CoordqError as error:
            _log.info("judge %s works without an entry in the registry (%s)", name, error.code)
            return
        await asyncio.sleep(REGISTER_EVERY_S)


def _journal_path(settings: JudgeSettings, key_file: Path) -> Path:
    default = f"{key_file.expanduser().resolve()}.{settings.address.namespace}.{settings.group}"
    return Path(settings.journal or f"{default}.journal").expanduser()


def set_up_dev_judges(
    list_file: Path, namespace: str, names: Sequence[str] = DEV_JUDGES
) -> list[Path]:
    """Creates keys and a judge list for development, if missing. Returns the judges' key files.

    Raises Conflict if an existing list was not created by this function, or has other judges.
    """
    names = [check_name("agent", name) for name in dict.fromkeys(names)]
    if "operator" in names:
        raise InvalidOption("The key 'operator' signs the list: give the judge another name.")
    folder = Path(f"{list_file}.keys")
    files = {name: folder / f"{name}.key" for name in ("operator", *names)}
    if not list_file.exists():
        keys = {
            name: read_key(path) if path.exists() else create_key(path)
            for name, path in files.items()
        }
        judges = [JudgeInfo(name, keys[name].public_key, name, model="dev") for name in names]
        write_judge_list(
            list_file, new_judge_list(keys["operator"], namespace=namespace, judges=judges)
        )
    elif not folder.exists():
        raise Conflict(f"{list_file} was not made by `coordq judges dev`. Name a new file.")
    elif missing := [name for name in names if not files[name].exists()]:
        raise Conflict(
            f"{list_file} was made without {', '.join(missing)}. Name a new file, or add judges "
            f"with `coordq judges key` and `coordq judges admit`; the keys are in {folder}."
        )
    return [files[name] for name in names]
