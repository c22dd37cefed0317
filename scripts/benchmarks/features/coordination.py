"""Rows of memory, routing, consensus and verdicts."""

from __future__ import annotations

import asyncio
import json
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing
from functools import cache, partial
from itertools import batched, cycle
from pathlib import Path
from typing import Any

import coordq
from benchmarks.features.testbed import APPS, COORDQ, Testbed, unique
from benchmarks.features.timing import Case, Side
from benchmarks.processes import wait_until
from coordq.engine.schema import read_info


class FullTextIndex:
    """The peer of searches: SQLite's FTS5 in a file."""

    def __init__(self, path: Path) -> None:
        self._database = sqlite3.connect(path)
        self._database.executescript(
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF;"
            "CREATE VIRTUAL TABLE IF NOT EXISTS texts USING fts5(text, tokenize = porter)"
        )

    def add(self, *texts: str) -> None:
        with self._database:
            self._database.executemany("INSERT INTO texts VALUES (?)", zip(texts))

    def search(self, query: str) -> object:
        statement = "SELECT rowid, text FROM texts WHERE texts MATCH ? ORDER BY rank LIMIT 10"
        return self._database.execute(statement, [query.replace(" ", " OR ")]).fetchall()

    def close(self) -> None:
        self._database.close()


def memory(bed: Testbed) -> Iterator[Case]:
    """Searches by words, in a small and a large memory."""
    yield from _memory(bed, 100, search=65, first_search=65, add=15)
    yield from _memory(bed, 20_000, search=4, first_search=250, add=4)


def _memory(bed: Testbed, nominal: int, **targets: float) -> Iterator[Case]:
    space, path = f"space{nominal}", bed.folder / f"{nominal}.db"
    view = bed.client.memory.using(space)
    index = bed.enter_context(closing(FullTextIndex(path)))
    queries = [bed.words(5) for _ in range(10)]

    async def add_at_once(client: coordq.AsyncClient, texts: tuple[str, ...]) -> None:
        await asyncio.gather(*map(client.memory.using(space).add, texts))

    @cache
    def fill() -> None:
        texts = [bed.words(25) for _ in range(bed.size(nominal))]
        index.add(*texts)
        for some in batched(texts, 100, strict=False):
            bed.run(partial(add_at_once, bed.async_client, some))

    def search_in_new_client(query: str) -> None:
        with coordq.connect() as client:
            client.memory.using(space).search(query)

    def search_in_reopened_file(query: str) -> None:
        with closing(FullTextIndex(path)) as reopened:
            reopened.search(query)

    def sides(ours: Callable[[str], object], peer: Callable[[str], object]) -> tuple[Side, Side]:
        """Both sides get the same queries in the same order."""
        own_queries, peer_queries = cycle(queries), cycle(queries)
        return (
            bed.ours(lambda: ours(next(own_queries)), prepare=fill),
            Side("SQLite FTS5", lambda: peer(next(peer_queries)), None, prepare=fill),
        )

    searches = sides(view.search, index.search)
    yield Case(f"memory.search/{nominal}", targets["search"], *searches, calls=20)
    first = sides(search_in_new_client, search_in_reopened_file)
    yield Case(f"memory.first_search/{nominal}", targets["first_search"], *first)
    adds = sides(lambda _: view.add(bed.words(25)), lambda _: index.add(bed.words(25)))
    yield Case(f"memory.add/{nominal}", targets["add"], *adds, calls=10 if nominal == 100 else 100)

    def add_and_search(store: Any, query: str) -> None:
        store.add(bed.words(25))
        store.search(query)

    both = sides(partial(add_and_search, view), partial(add_and_search, index))
    yield Case(f"memory.add_and_search/{nominal}", targets["search"], *both, calls=10)


def routing(bed: Testbed) -> Iterator[Case]:
    """Choosing among few and many agents."""
    client, raw = bed.client, bed.raw
    index = bed.enter_context(closing(FullTextIndex(bed.folder / "interests.db")))

    @cache
    def register(total: int) -> None:
        for _ in range(total - raw.hlen("agents")):
            name, phrases = unique(), [bed.words(6) for _ in range(4)]
            client.agents.register(name, interests=". ".join(phrases), role="clerk", ttl="1h")
            index.add(*phrases)
            raw.hset("agents", name, json.dumps({"role": "clerk", "interests": phrases}))
        client.routing.configure(embedder="lexical")
        client.routing.route("load the new agents", fresh=True)

    def load_agents() -> object:
        return [json.loads(agent) for agent in raw.hgetall("agents").values()]

    for nominal in (10, 500):
        prepare = partial(register, bed.size(nominal))
        ours = bed.ours(lambda: client.routing.route(bed.words(6)), prepare=prepare)
        peer = Side("SQLite FTS5", lambda: index.search(bed.words(6)), None)
        yield Case(f"routing.route/{nominal}-agents", 2.2, ours, peer, calls=30)
        ours = bed.ours(lambda: client.agents.recommend(role="clerk"), prepare=prepare)
        floor = bed.theirs("HGETALL of the agents as JSON", load_agents)
        yield Case(f"routing.recommend/{nominal}-agents", 5, ours, floor, calls=5)


def consensus(bed: Testbed) -> Iterator[Case]:
    """Registers, logs and leaders, stored in the namespace's own Redis."""
    raw = bed.raw

    @cache
    def group() -> coordq.ConsensusGroup:
        """The store accepts only a persistent server, so the floor gets one too."""
        servers = (bed.server, bed.peer_server)
        for server in servers:
            server.raw.command("CONFIG", "SET", "appendonly", "yes")

        def are_persistent() -> bool:
            infos = (read_info(server.raw.command("INFO", "persistence")) for server in servers)
            return all(info["aof_rewrite_in_progress"] == "0" for info in infos)

        wait_until(are_persistent, "the servers have written their files")
        return bed.client.consensus

    def with_value(label: str, value: str) -> Iterator[Case]:
        def set_ours() -> None:
            group().set("key", value)

        def set_theirs() -> None:
            raw.set("key", json.dumps(value))

        ours, theirs = partial(bed.ours, prepare=set_ours), partial(bed.theirs, prepare=set_theirs)
        yield Case(
            f"consensus.set/{label}", 25, ours(set_ours), theirs("SET", set_theirs), calls=50
        )
        get = theirs("GET", lambda: json.loads(raw.get("key")))
        yield Case(f"consensus.get/{label}", 10, ours(lambda: group().get("key")), get, calls=50)
        append = ours(lambda: group().log("log").append([value]))
        xadd = theirs("XADD", lambda: raw.xadd("log", {"value": json.dumps(value)}))
        yield Case(f"consensus.append/{label}", 25, append, xadd, calls=50)

    def hold(lock: AbstractContextManager[object]) -> None:
        with lock:
            pass

    yield from with_value("100B", bed.text(100))
    yield from with_value("30kB", bed.text(30_000))
    lead = bed.ours(lambda: hold(group().lead("indexer", lease=30)), prepare=group)
    lock = bed.theirs("redis-py's Lock", lambda: hold(raw.lock("indexer", 30)))
    yield Case("consensus.lead/1", 25, lead, lock, calls=20)


def verdicts(bed: Testbed) -> Iterator[Case]:
    """A task that four judges run and agree on."""
    client = bed.client
    os.environ["COORDQ_JUDGES_FILE"] = str(bed.folder / "judges.json")  # until the group ends
    command = [*COORDQ, "judges", "dev", APPS / "shop.py"]
    judges = bed.service(lambda: command, lambda _: len(client.agents.list()) >= 4)
    worker = bed.worker("shop", until="ship")

    def decide(text: str) -> None:
        client.verdicts.enqueue("ship", {"text": text}, quorum=coordq.Quorum()).result()

    def run_five_times(text: str) -> None:
        for _ in range(5):
            client.tasks.enqueue("ship", {"text": text}).result()

    for label, text in (("200B", bed.text(200)), ("20kB", bed.text(20_000))):
        ours = bed.ours(partial(decide, text), judges, worker)
        floor = Side("five lone tasks", partial(run_five_times, text), bed.server, ours.services)
        yield Case(f"verdict.equal/{label}", 2.3, ours, floor, calls=10)
