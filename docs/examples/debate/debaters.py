"""The agents of the debate: five debaters and a stand-in.

They speak one after the other in a session. Each reads the transcript, searches the texts for a
passage that has not been quoted, and uses it for a position or against the leading one. At the end
each votes for a position. They are not language models: they show how agents use coordq.

debate.py runs them. You can also invite them to your own sessions.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any, Final

from coordq import Agent, Context
from passages import Corpus, Passage, read, words

NAMES: Final = ("finder", "practitioner", "sceptic", "archivist", "advocate")
STAND_IN: Final = "substitute"
PREFERENCES: Final = {
    "finder": "",
    "practitioner": "example call return argument",
    "sceptic": "never unsafe warn deprecated error race block",
    "archivist": "module class object function",
    "advocate": "simple easy convenient high level",
}
"""Words that each debater prefers in passages."""
MIN_SCORE: Final = 0.55
"""The minimum score of a passage, as a share of the best score."""
PREFERENCE_WEIGHT: Final = 2.0
OWN_ARGUMENT_WEIGHT: Final = 3
WARNING_WORDS: Final = re.compile(
    r"\b(never|unsafe|deprecated|warning|cannot|must not|beware|slow)\b"
)


def debater(name: str) -> Agent:
    """An agent that takes part in debates. The archivist has a stand-in."""
    domain = PREFERENCES.get(name) or "anything"
    stand_ins = (STAND_IN,) if name == "archivist" else ()
    agent = Agent(name, role="debater", persona={"domain": domain}, stand_ins=stand_ins)

    @agent.on(visibility_timeout=5)
    async def speak(ctx: Context) -> None:
        """Handle a turn of another participant."""
        await take_turn(ctx)

    @agent.on(kind="ask", visibility_timeout=5)
    async def vote(ctx: Context) -> dict[str, Any]:
        """Answer the question of the moderator with a position and its evidence."""
        return choose_position(ctx.session.agent, arguments(await ctx.session.transcript()))

    return agent


async def take_turn(ctx: Context) -> None:
    """Add an argument to the session if it is this agent's turn."""
    session = ctx.session
    view = await session.get()
    if view.next_speaker != session.agent or view.state != "open":
        return
    about = view.about
    await asyncio.sleep(float(about.get("pause", 0)))  # simulates the time of a language model
    earlier = arguments(await session.transcript())
    corpus = await asyncio.to_thread(corpus_of, about["corpus"])
    argument = await asyncio.to_thread(argue, corpus, session.agent, about["question"], earlier)
    await session.say(argument)


@cache
def corpus_of(path: str) -> Corpus:
    """The texts in a folder, read once in each process."""
    return Corpus(read(Path(path)))


def arguments(turns: Iterable[Any]) -> list[dict[str, Any]]:
    """The arguments in a transcript with their speakers, without turns of the moderator."""
    return [
        {**turn.body, "by": turn.speaker}
        for turn in turns
        if isinstance(turn.body, dict) and "stance" in turn.body
    ]


def leading_position(earlier: Iterable[dict[str, Any]]) -> str:
    """The position with most arguments for it, minus those against it; "" without arguments."""
    counts: Counter[str] = Counter()
    for one in earlier:
        counts[one["position"]] += 1 if one["stance"] == "for" else -1
    best = max(counts.items(), key=lambda each: (each[1], each[0]), default=("", 0))
    return best[0]


def argue(
    corpus: Corpus, name: str, question: str, earlier: list[dict[str, Any]]
) -> dict[str, Any]:
    """The next argument of a debater: a passage that has not been quoted."""
    quoted = {one["claim"] for one in earlier}
    leader = leading_position(earlier)
    found = corpus.search(question, limit=300)
    min_score = MIN_SCORE * found[0][0] if found else 0
    found = [one for one in found if one[0] >= min_score and one[1].text not in quoted]
    for passage in sort_by_preference(name, found):
        if (
            name == "sceptic"
            and passage.subject == leader
            and WARNING_WORDS.search(passage.text.lower())
        ):
            return make_argument("against", passage)
        if name not in {"sceptic", "advocate"} or passage.subject != leader:
            return make_argument("for", passage)
    return {"stance": "pass", "position": leader, "claim": "I have nothing to add.", "source": ""}


def sort_by_preference(name: str, found: list[tuple[float, Passage]]) -> list[Passage]:
    """Passages in the order of their scores and the preferences of a debater."""
    preferred = set(words(PREFERENCES.get(name, "")))

    def score(each: tuple[float, Passage]) -> float:
        return each[0] + PREFERENCE_WEIGHT * len(preferred.intersection(words(each[1].text)))

    return [passage for _, passage in sorted(found, key=score, reverse=True)]


def make_argument(stance: str, passage: Passage) -> dict[str, Any]:
    """The body of a turn."""
    return {
        "stance": stance,
        "position": passage.subject,
        "claim": passage.text,
        "source": passage.source,
    }


def choose_position(name: str, earlier: list[dict[str, Any]]) -> dict[str, Any]:
    """The position that a debater votes for, with evidence. Its own arguments count more."""
    counts: Counter[str] = Counter()
    for one in earlier:
        if one["stance"] != "pass":
            sign = 1 if one["stance"] == "for" else -1
            counts[one["position"]] += sign * (OWN_ARGUMENT_WEIGHT if one["by"] == name else 1)
    best = max(counts.items(), key=lambda each: (each[1], each[0]), default=("", 0))[0]
    evidence = [
        f"{one['source']}: {one['claim'][:160]}" for one in earlier if one["position"] == best
    ]
    return {"position": best, "evidence": evidence[:3]}


finder, practitioner, sceptic, archivist, advocate = map(debater, NAMES)
substitute = debater(STAND_IN)
