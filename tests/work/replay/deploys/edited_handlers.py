"""Random handlers with an old and a new version, and what each version does by itself.

A program is a tree of statements. One of them is the *edit*, which has a block for each version.
Each call has a *site*, which is its key and its round in the loops around it. A *lane* is the
handler itself or one of its branches, so the order of the effects in a lane is fixed.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from coordq import Agent, Backoff, Client, Context, RateLimited, SyncContext
from coordq.errors import ApprovalRejected
from tests.work.replay.generated_handlers import Declined, run_to_end

OLD, NEW = 0, 1
EDITS = ("insert", "remove", "rename", "swap", "retype", "harmless", "patch", "none")
STEPS = ("step", "retried", "nested")
CALLS = (*STEPS, "step", "sleep", "child", "approval", "approval")
INNER = "inner "
"""Begins the key of a step inside another one."""
agent = Agent("edited")


@dataclass
class Statement:
    """A call, or something that has blocks of further statements."""

    kind: str
    key: str
    blocks: tuple[list[Statement], ...] = ()
    """The branches, the body of a loop, what follows a yes and a no, or both versions."""
    returns_list: bool = False
    is_tuned: bool = False
    """Whether it has other options, or another length."""


class Effect(NamedTuple):
    """An attempt of a step, a child, or an answer that a person has given."""

    lane: str
    site: str


class Place(NamedTuple):
    """Where a statement runs."""

    lane: str = ""
    rounds: str = ""

    def effect(self, key: str) -> Effect:
        """Returns the effect of a call in this place."""
        return Effect(self.lane, key + self.rounds)

    def branch(self, statement: Statement, number: int) -> Place:
        """Returns the place of a branch."""
        return Place(f"{statement.key}.{number}", self.rounds)

    def loop(self) -> list[Place]:
        """Returns the place of each round of a loop."""
        return [Place(self.lane, f"{self.rounds}.{number}") for number in range(2)]


class Program:
    """A handler with one edit."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self._dice = dice = random.Random(seed)
        self._numbers = itertools.count()
        self._blocks: list[tuple[list[Statement], bool]] = []
        """All blocks, and whether each is in a branch."""
        self.is_sync = dice.random() < 0.3
        self.has_checkpoints = dice.random() < 0.3
        self.sections = [self._block(0, is_in_branch=False) for _ in range(dice.randint(1, 2))]
        self.edit_kind = EDITS[seed % len(EDITS)]
        self.edit = Statement("edit", "edit", self._versions())
        block, self.edit_is_in_branch = dice.choice(self._blocks)
        block.insert(dice.randint(0, len(block)), self.edit)

    def _block(self, depth: int, *, is_in_branch: bool) -> list[Statement]:
        length = self._dice.randint(1, 2 if depth else 3)
        block = [self._statement(depth, is_in_branch=is_in_branch) for _ in range(length)]
        self._blocks.append((block, is_in_branch))
        return block

    def _statement(self, depth: int, *, is_in_branch: bool) -> Statement:
        kinds = [*CALLS, "approval"]
        if depth < 2:
            kinds += ["decision", "loop"]
        if depth == 0:
            kinds += ["parallel"] * 4
        statement = self._call(*kinds)
        is_in_branch |= statement.kind == "parallel"
        amount = {"decision": 2, "loop": 1, "parallel": 2}.get(statement.kind, 0)
        blocks = [self._block(depth + 1, is_in_branch=is_in_branch) for _ in range(amount)]
        return replace(statement, blocks=tuple(blocks))

    def _call(self, *kinds: str) -> Statement:
        kind = self._dice.choice(kinds)
        return Statement(kind, f"{kind}-{next(self._numbers)}")

    def _versions(self) -> tuple[list[Statement], list[Statement]]:
        one = self._call(*(STEPS if self.edit_kind == "retype" else CALLS))
        other = self._call(*CALLS)
        old, new = self._dice.choice([([], [one]), ([one], []), ([one], [other])])
        versions: dict[str, tuple[list[Statement], list[Statement]]] = {
            "insert": ([], [one]),
            "remove": ([one], []),
            "rename": ([one], [replace(one, key=f"{one.key}-renamed")]),
            "swap": ([one, other], [other, one]),
            "retype": ([one], [replace(one, returns_list=True)]),
            "harmless": ([one], [replace(one, is_tuned=True)]),
            "patch": (old, [Statement("patched", "patch", (old, new))]),
            "none": ([one], [one]),
        }
        return versions[self.edit_kind]

    def is_rejected(self, site: str) -> bool:
        """Returns whether the reviewer says no."""
        return random.Random(f"{self.seed} {site}").random() < 0.3

    def effects(self, version: int) -> list[Effect]:
        """Returns the effects of a task that runs with one version from its start to its end."""
        return list(self._effects(list(itertools.chain(*self.sections)), Place(), version))

    def _effects(self, block: list[Statement], place: Place, version: int) -> Iterator[Effect]:
        for statement in block:
            effect = place.effect(statement.key)
            inner = place.effect(INNER + statement.key)
            yield from {
                "step": [effect],
                "retried": [effect, effect],
                "nested": [inner, effect, effect],
                "child": [effect],
                "approval": [effect],
                "decision": [effect],
            }.get(statement.kind, [])
            blocks = statement.blocks
            parts = []
            if statement.kind in {"edit", "patched"}:
                parts = [(blocks[version], place)]
            elif statement.kind == "decision":
                parts = [(blocks[self.is_rejected(effect.site)], place)]
            elif statement.kind == "loop":
                parts = [(blocks[0], inside) for inside in place.loop()]
            elif statement.kind == "parallel":
                parts = [(one, place.branch(statement, at)) for at, one in enumerate(blocks)]
            for part, inside in parts:
                yield from self._effects(part, inside, version)


class Deployment:
    """Decides which version each run of a program has, and records what the runs do."""

    def __init__(self, program: Program) -> None:
        self.program = program
        dice = random.Random(f"{program.seed} deployment")
        # Most deploys follow soon after the task has come to the edit, where they can do harm.
        self._deploy_at = dice.choice([1, 2, *[math.inf] * 6])
        self._runs_after_edit = dice.choice([1, 1, 1, 2, 2, 3])
        self._runs_until_rollback = dice.choice([1, 2, math.inf, math.inf])
        self.runs = 0
        self.version = OLD
        """That of the last run."""
        self.was_held = False
        self.at_edit: dict[int, int] = {}
        """For each version that has come to the edit: the first run in which it did."""
        self.effects: list[Effect] = []
        self.effects_of_run: list[Effect] = []
        self.children: dict[str, Effect] = {}
        """By task ID."""
        self.violations: list[str] = []

    def begin_run(self) -> None:
        """Chooses the version of a run."""
        self.runs += 1
        self.effects_of_run = []
        if not self.was_held:
            is_deployed = 0 <= self.runs - self._deploy_at < self._runs_until_rollback
            self.version = NEW if is_deployed else OLD

    def note_edit(self) -> None:
        """Notes that a run has come to the edit."""
        self.at_edit.setdefault(self.version, self.runs)
        self._deploy_at = min(self._deploy_at, self.runs + self._runs_after_edit)

    def add(self, effect: Effect) -> int:
        """Records an effect of a run. Returns how often the task has had it."""
        self.effects.append(effect)
        self.effects_of_run.append(effect)
        return self.effects.count(effect)

    def _new_effects(self, client: Client) -> list[Effect]:
        """Returns the effects that the last run has caused.

        A run can end after it has stored a spawn, and before its branch has got the child's ID.
        A replay is then the first to see that child, so the child's header says who spawned it.
        """
        earlier = {
            effect
            for task_id, effect in self.children.items()
            if int(client.tasks.get(task_id).spec.headers["run"]) < self.runs
        }
        return [effect for effect in self.effects_of_run if effect not in earlier]

    def note_hold(self, problem: str, client: Client) -> None:
        """Checks that the task had to be held, and brings its own version back."""
        own_version = NEW if self.version == OLD else OLD
        kind = self.program.edit_kind
        is_free = kind in {"none", "harmless"} or (kind == "patch" and self.version == NEW)
        if self.was_held:
            self.violations.append(f"it was held with its own code: {problem}")
        elif is_free or own_version not in self.at_edit:
            self.violations.append(f"it was held needlessly: {problem}")
        elif effects := self._new_effects(client):
            self.violations.append(f"it was held after {effects}: {problem}")
        self.version = own_version
        self.was_held = True

    def note_result(self, result: list[str]) -> None:
        """Checks that the task has the effects and the outcomes of one version."""
        # If only new code has come to a patch, for example, the old path will not do.
        versions = [self.version] if self.was_held else list(self.at_edit) or [OLD]
        for effects in map(self.program.effects, versions):
            outcomes = {effect.site for effect in effects if not effect.site.startswith(INNER)}
            if _by_lane(effects) == _by_lane(self.effects) and Counter(result) == Counter(outcomes):
                return
        self.violations.append(f"no version has the effects {self.effects} and result {result}")


def _by_lane(effects: list[Effect]) -> dict[str, list[Effect]]:
    """Returns the effects of each lane among those of the handler itself."""
    lanes = {effect.lane for effect in effects}
    return {lane: [one for one in effects if one.lane in {"", lane}] for lane in lanes}


deployments: dict[int, Deployment] = {}


class Interpreter:
    """One run of a program. For a sync handler, its coroutines never have to wait."""

    def __init__(self, ctx: Any, deployment: Deployment) -> None:
        self.ctx = ctx
        self.deployment = deployment
        self.program = deployment.program
        self.seen: list[str] = []
        """The sites whose outcomes the handler has had."""

    async def run(self) -> list[str]:
        """Runs the sections that the checkpoint has left."""
        self.deployment.begin_run()
        first = 0
        if self.program.has_checkpoints and self.ctx.state:
            first, self.seen = self.ctx.state
        for number in range(first, len(self.program.sections)):
            if self.program.has_checkpoints:  # at the start, so that each replay makes it again
                await self.use(self.ctx.checkpoint, [number, self.seen])
            await self.block(self.program.sections[number], Place())
        return self.seen

    async def block(self, block: list[Statement], place: Place) -> None:
        """Runs statements one after the other."""
        for statement in block:
            await getattr(self, f"_{statement.kind}")(statement, place)

    async def use(self, method: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Calls a method of the context."""
        result = method(*args, **options)
        return result if self.program.is_sync else await result

    def saw(self, site: str, outcome: object, expected: object) -> None:
        """Checks that a call has got its own outcome, with the right type."""
        if outcome != expected:
            self.deployment.violations.append(f"{site} got {outcome!r}")
        if not site.startswith(INNER):
            self.seen.append(site)

    async def run_step(
        self,
        statement: Statement,
        place: Place,
        *,
        first_error: Exception | None = None,
        inside: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Runs a step whose result is its site."""
        effect = place.effect(statement.key)
        result = [effect.site] if statement.returns_list else effect.site

        async def body() -> Any:
            if inside is not None:
                await inside()
            if self.deployment.add(effect) == 1 and first_error is not None:
                raise first_error
            return result

        function = (lambda: run_to_end(body())) if self.program.is_sync else body
        function.__annotations__ = {"return": list[str] if statement.returns_list else str}
        step = self.ctx.step.options(max_attempts=9 if statement.is_tuned else 2)
        self.saw(effect.site, await self.use(step, statement.key, function), result)

    async def _step(self, statement: Statement, place: Place) -> None:
        await self.run_step(statement, place)

    async def _retried(self, statement: Statement, place: Place) -> None:
        await self.run_step(statement, place, first_error=Declined())

    async def _nested(self, statement: Statement, place: Place) -> None:
        async def inside() -> None:
            await self.run_step(Statement("step", INNER + statement.key), place)

        # This attempt leaves no entry, so only the inner step shows that it has begun.
        await self.run_step(statement, place, first_error=RateLimited(0), inside=inside)

    async def _sleep(self, statement: Statement, _place: Place) -> None:
        await self.use(self.ctx.sleep, 0.002 if statement.is_tuned else 0.001, key=statement.key)

    async def _child(self, statement: Statement, place: Place) -> None:
        effect = place.effect(statement.key)
        options = {"key": statement.key, "headers": {"run": str(self.deployment.runs)}}
        task_id = await self.use(self.ctx.spawn, echo, {"site": effect.site}, **options)
        if task_id not in self.deployment.children:
            self.deployment.children[task_id] = effect
            self.deployment.add(effect)
        self.saw(effect.site, await self.use(self.ctx.wait_for, task_id), effect.site)

    async def _approval(self, statement: Statement, place: Place) -> bool:
        effect = place.effect(statement.key)
        options = {"proposal": list(effect), "timeout": "2d" if statement.is_tuned else "1d"}
        try:
            approval = await self.use(self.ctx.wait_approval, statement.key, **options)
            answer = (approval.note, False)
        except ApprovalRejected as error:
            answer = (error.note, True)
        self.saw(effect.site, answer, (effect.site, self.program.is_rejected(effect.site)))
        return answer[1]

    async def _decision(self, statement: Statement, place: Place) -> None:
        is_rejected = await self._approval(statement, place)
        await self.block(statement.blocks[is_rejected], place)

    async def _loop(self, statement: Statement, place: Place) -> None:
        for inside in place.loop():
            await self.block(statement.blocks[0], inside)

    async def _parallel(self, statement: Statement, place: Place) -> None:
        async def branch(number: int) -> None:
            await self.block(statement.blocks[number], place.branch(statement, number))

        numbers = range(len(statement.blocks))
        if not self.program.is_sync:
            await asyncio.gather(*map(branch, numbers))
            return
        with ThreadPoolExecutor(len(numbers)) as pool:
            list(pool.map(lambda number: run_to_end(branch(number)), numbers))

    async def _edit(self, statement: Statement, place: Place) -> None:
        self.deployment.note_edit()
        await self.block(statement.blocks[self.deployment.version], place)

    async def _patched(self, statement: Statement, place: Place) -> None:
        is_new = await self.use(self.ctx.patched, statement.key)
        await self.block(statement.blocks[is_new], place)


@agent.task(backoff=Backoff.fixed(0), max_attempts=1)
async def async_program(ctx: Context, seed: int) -> list[str]:
    """Runs a program as an async handler."""
    return await Interpreter(ctx, deployments[seed]).run()


@agent.task(backoff=Backoff.fixed(0), max_attempts=1)
def sync_program(ctx: SyncContext, seed: int) -> Any:
    """Runs a program as a sync handler, whose branches are threads."""
    return run_to_end(Interpreter(ctx, deployments[seed]).run())


@agent.task
async def echo(site: str) -> str:
    """Is the child of a program."""
    return site
