"""What each page selects for its template, and how values are written."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

import pytest

from coordq import Client, Flow
from coordq.base.clock import redis_now_ms
from coordq.engine import keys
from coordq.errors import InvalidInput
from coordq.interfaces.dashboard.cache import ReadCache
from coordq.interfaces.dashboard.page import PAGE_SIZE, Context, Page, Params, Visit
from coordq.interfaces.dashboard.pages import PAGES
from coordq.interfaces.dashboard.pages.filters import read_filters
from coordq.interfaces.dashboard.rendering import TEMPLATES
from tests.work.manual_worker import HOUR_MS, claim_task, fail, id_from_an_hour_ago, succeed


def visit(client: Client, path: str = "/tasks", **params: str) -> Visit:
    return Visit(client, ReadCache(), "", path, Params(params), can_write=True)


def load(client: Client, path: str, **params: str) -> Context:
    page: Page = next(page for page in PAGES if page.path == path)
    return page.load(visit(client, path, **params))


def names(rows: Any) -> list[str]:
    return [row.name for row in rows]


def test_queues_are_sorted_searched_and_pointed_out(client: Client) -> None:
    """The overview names each queue for its own trouble: a paused one is not also slow."""
    client.queues.pause("idle")
    client.queues.pause("long")
    for _ in range(2):
        client.tasks.enqueue("job", queue="long")
    client.tasks.enqueue("job", queue="old", id=id_from_an_hour_ago())

    def listed(**params: str) -> list[str]:
        return names(load(client, "/queues", **params)["queues"].rows)

    assert [listed(sort=sort)[0] for sort in ("", "backlog", "oldest")] == ["idle", "long", "old"]
    assert listed(q=" OL ") == ["old"]
    troubles = {
        title: [name for found in findings for name in found.facts["queues"]]
        for title, findings in load(client, "/")["attention"].items()
        if findings[0].check == "queues"
    }
    assert troubles == {"Paused queues": ["long", "idle"], "Tasks wait in the queue old": ["old"]}


@pytest.mark.parametrize(("chosen", "period", "minutes"), [("", "hour", 1), ("day", "day", 24)])
def test_charts_cover_an_hour_or_a_day(
    client: Client, chosen: str, period: str, minutes: int
) -> None:
    """A day has as many bars as an hour."""
    first, second, *_ = load(client, "/", range=chosen)["bars"]
    assert second["start_ms"] - first["start_ms"] == minutes * 60_000
    assert load(client, "/statistics", range=chosen)["period"] == period


def test_only_the_backlog_of_a_queue_explains_its_oldest_task(client: Client) -> None:
    """Under any other filter, that task may not belong to the list."""
    task_id = client.tasks.enqueue("job").id

    def oldest(**params: str) -> Any:
        return load(client, "/tasks", queue="default", **params)["found"]["oldest"]

    assert oldest(state="ready")["task"].id == task_id
    assert oldest(state="ready", name="job") == oldest(state="running") == {}
    claim_task(client)
    assert oldest(state="ready") == {}


def test_a_task_is_explained_only_while_it_waits(client: Client) -> None:
    """Afterwards its state and its error say it all."""
    task_id = client.tasks.enqueue("job").id
    assert load(client, "/tasks/show", id=task_id)["why"] == client.tasks.why(task_id)
    claim = claim_task(client)
    assert load(client, "/tasks/show", id=task_id)["why"] == ""
    fail(client, claim)
    page = load(client, "/tasks/show", id=task_id)
    assert (page["why"], [error.message for error in page["errors"]]) == ("", ["broken"])


def test_dead_letters_are_listed_once_their_group_is_chosen(client: Client) -> None:
    """There may be millions of them."""
    client.tasks.enqueue("job")
    fail(client, claim_task(client))

    found = load(client, "/dead-letters")["found"]
    (group,) = found["groups"].rows
    chosen = load(client, "/dead-letters", group=group.key)["found"]

    assert "tasks" not in found
    assert (names(chosen["tasks"]), chosen["next"]) == (["job"], None)


def test_a_flow_names_the_node_that_holds_it_up_or_has_made_it_fail(client: Client) -> None:
    """While any node runs, the flow does not stand still."""
    flow = Flow("audit")
    flow.task("fetch")
    flow.task("store")
    flow_id = client.flows.run(flow).id

    def page(**params: str) -> Context:
        return load(client, "/flows/show", id=flow_id, **params)

    claim = claim_task(client, "fetch")
    assert (page()["held"], page()["causes"]) == (None, [])
    assert names(page(state="ready")["nodes"].rows) == ["store"]
    assert names(page(q="fet")["nodes"].rows) == ["fetch"]
    succeed(client, claim)
    assert page()["held"].name == "store"
    fail(client, claim_task(client, "store"))
    assert (page()["held"], names(page()["causes"])) == (None, ["store"])


def test_a_worker_must_match_both_the_search_and_the_zone(client: Client) -> None:
    """The links of zones and releases narrow the list step by step."""
    root = keys.root(client.namespace, 0)
    for name, zone, release in (("a", "east", "v1"), ("b", "east", "v2"), ("c", "west", "v2")):
        info = {"beat_ms": HOUR_MS, "zone": zone, "release": release}
        client.engine.execute(0, "SET", keys.worker(root, name), json.dumps(info))
        client.engine.execute(0, "ZADD", keys.workers(root), redis_now_ms(), name)

    rows = load(client, "/workers", q="v2", zone="east")["workers"].rows
    assert [worker.name for worker, *_ in rows] == ["b"]
    assert load(client, "/workers")["workers"].total == 3


def test_agents_and_schedules_are_searched(client: Client) -> None:
    """The overview leaves out schedules that work."""
    for name in ("digest", "sweep"):
        client.agents.register(name)
        client.schedules.add(name, "job", cron="0 9 * * *")

    assert names(load(client, "/agents", q="dig")["found"]["agents"].rows) == ["digest"]
    assert names(load(client, "/schedules", q="dig")["schedules"].rows) == ["digest"]


@pytest.mark.parametrize(
    ("kind", "options", "peers", "lines"),
    [
        ("mesh", {}, [], ["", "", ""]),
        ("graph", {"links": [("a", "b"), ("b", "c")]}, ["a", "c"], ["", ""]),
        (
            "graph",
            {"links": [("a", "b"), ("b", "c"), ("c", "a")], "one_way": True},
            ["c"],
            ["arrow"] * 3,
        ),
    ],
)
def test_a_topology_shows_the_direction_of_its_links(
    client: Client, kind: Any, options: Any, peers: list[str], lines: list[str]
) -> None:
    """The peers of a mesh are not listed, since they are all members."""
    client.topology.set(kind, list("abc"), **options)
    found = load(client, "/agents", view="topology")["found"]

    assert sorted(found["peers"]["b"]) == peers
    assert [style for style, _ in found["picture"]["lines"]] == lines


def test_a_long_list_is_shown_in_pages(client: Client) -> None:
    """The position comes from a URL, so it may be past the end, or no number at all."""

    def numbers(limit: int, total: int) -> range:
        return range(min(limit, total))

    assert visit(client, start="999").slice(range(2 * PAGE_SIZE)).start == PAGE_SIZE
    assert not visit(client).slice_of(numbers, total=PAGE_SIZE).has_more
    assert visit(client).slice_of(numbers, total=PAGE_SIZE + 1).has_more
    for wrong in ("-1", "\N{ARABIC-INDIC DIGIT TWO}", "1" * 10):
        with pytest.raises(InvalidInput, match="not the number of a row"):
            visit(client, start=wrong).slice([])


def test_only_a_link_to_the_same_page_keeps_its_parameters(client: Client) -> None:
    """Paging must keep a filter, which would mean something else on another page."""
    here = visit(client, q="a", start="50")
    assert (here.url(start=0), here.url("/queues")) == ("/tasks?q=a", "/queues")


def test_a_time_in_a_filter_is_in_utc_unless_it_names_a_zone() -> None:
    """The server's zone is not the user's."""
    params = Params(since="2026-01-31T12:00", until="2026-01-31T13:00+01:00", name="5m", queue=" ")
    noon = datetime(2026, 1, 31, 12, tzinfo=UTC)
    assert read_filters(params) == {"since": noon, "until": noon, "name": "5m"}


@pytest.mark.parametrize(
    ("expression", "text"),
    [
        ("nothing", ""),
        ("0", "0"),
        ("'<b>'", "&lt;b&gt;"),
        ("('a' * 29) | shorten(4)", "a" * 29),
        ("('a' * 30) | shorten(4)", "aaa … 26 more characters … a"),
        ("[1] | block", "[\n  1\n]"),
        ("0 | moment", "1970-01-01 00:00:00 UTC"),
        ("(-1) | moment", "no valid time"),
        ("(10 ** 18) | moment", "no valid time"),
        ("0 | ago", "&ndash;"),
        ("(1 | ago | striptags).split() | last", "ago"),
        ("((10 ** 13) | ago | striptags).split() | first", "in"),
    ],
)
def test_a_template_can_print_any_value(expression: str, text: str) -> None:
    """Others have written it, and it must not break the page."""
    assert TEMPLATES.from_string("{{" + expression + "}}").render(nothing=None) == text
