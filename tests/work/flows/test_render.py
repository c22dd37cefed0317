"""Pictures of flows as text and for Mermaid, and their layout."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations, pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordq.base.ids import child_id
from coordq.work.flows.flow import Flow
from coordq.work.flows.render.graph import (
    SIGNS,
    Graph,
    RenderEdge,
    RenderNode,
    graph_of_compiled,
    graph_of_view,
)
from coordq.work.flows.render.layout import (
    BOX_HEIGHT,
    LABEL_CHARACTER,
    LABEL_HEIGHT,
    Layout,
    lay_out,
    place_labels,
)
from coordq.work.flows.render.mermaid import mermaid
from coordq.work.flows.render.text import rows, text
from coordq.work.flows.status.view import ENDED, EdgeView, NodeView, read_flow
from coordq.work.tasks.model import TaskState

VIEW = read_flow("0" * 22, {"name": "f", "state": "running"})


def audit() -> Graph:
    """A flow with all kinds of nodes and edges."""
    flow = Flow("audit")
    files = flow.task("list_files")
    looked = flow.map("look", range(8), into="n", after=files)
    report = looked.reduce("summarize", if_failed="continue")
    flow.branch(report, ("size < 3", "fast"), otherwise="slow")
    flow.task("deep", {"x": report}, fallback="quick")
    flow.task("publish", {"y": flow["fast"] | flow["slow"]}, after=flow.timer(5, after=files))
    flow.approval("ok", after=flow["publish"])
    flow.on_failure("page")
    return graph_of_compiled(flow.compile())


def in_states(graph: Graph, **states: str) -> Graph:
    """The graph with tasks in these states, by key; all others have succeeded."""
    nodes = (replace(node, state=states.get(node.key, "succeeded")) for node in graph.nodes)
    return replace(graph, nodes=tuple(nodes))


def test_text_is_a_tree() -> None:
    """Each task is below its last parent; similar tasks share a row."""
    assert text(audit()).splitlines() == [
        "list_files",
        "├─ look ×8",  # noqa: RUF001 - times
        "│  └─ summarize  [or continue]",
        "│     ├─ fast  [size < 3]",
        "│     │  └─ publish  also after timer, slow",
        "│     │     └─ ok (approval)",
        "│     │        └─ page  [on_failure]  also after deep [on_failure]",
        "│     ├─ slow  [not (size < 3)]",
        "│     └─ deep",
        "│        └─ deep.fallback (quick)  [fallback]",
        "└─ timer",
    ]


def test_states_are_shown_as_signs() -> None:
    """For several tasks in one row: the number in each state."""
    states = {f"look.{at}": "running" for at in range(3)} | {"look.5": "failed", "fast": "skipped"}
    shown = {row.text: row for row in rows(in_states(audit(), **states))}
    many = shown["look ×8"]  # noqa: RUF001 - times

    assert (many.sign, many.state, many.note) == ("✗", "failed", "3▶ 4✓ 1✗")
    assert (shown["fast"].sign, shown["list_files"].sign) == ("↷", "✓")


def test_every_state_has_a_sign_of_its_own() -> None:
    """So that a picture needs no colours."""
    states = {*(state.value for state in TaskState), *ENDED}

    assert states <= SIGNS.keys()
    assert len(set(SIGNS.values())) == len(SIGNS)


def test_only_similar_tasks_are_folded() -> None:
    """Not tasks with other parents, or too few of them."""
    flow = Flow("f")
    first, second = flow.task("a"), flow.task("b")
    flow.map("x", range(6), into="n", after=first)
    flow.map("x", range(5), into="n", after=second)
    flow.map("x", range(6), into="n", after=first, on="always")
    graph = graph_of_compiled(flow.compile())
    counts = sorted(node.count for node in graph.folded().nodes)

    assert counts == [*[1] * 7, 6, 6]
    assert sum(counts) == len(graph.nodes)
    assert graph.folded().folded() == graph.folded()


def test_indentation_is_limited() -> None:
    """Every node of a long chain still has its row."""
    flow = Flow("long")
    flow.chain(*(("a", None, {"key": f"node.{n}"}) for n in range(500)))

    shown_rows = rows(graph_of_compiled(flow.compile()))

    assert len(shown_rows) == 500
    assert max(len(str(row)) for row in shown_rows) < 80


def test_a_node_is_named_after_a_map_only_if_all_belong_to_it() -> None:
    """Another node with the same task and edges is folded with them."""
    flow = Flow("f")
    flow.map("job", range(6), into="n", key="pages")
    flow.task("job", key="index")

    (node,) = graph_of_compiled(flow.compile()).folded().nodes

    assert (node.key, len(node.members)) == ("job", 7)


def test_similar_paths_are_folded() -> None:
    """A map whose tasks each have a child takes two rows."""
    flow = Flow("f")
    first = flow.map("a", range(8), into="n")
    second = [flow.task("b", {"n": one}, when="n > 1") for one in first]
    flow.join("end", second)
    folded = graph_of_compiled(flow.compile()).folded()

    assert [node.count for node in folded.nodes] == [8, 8, 1]
    assert [line.label for line in folded.edges] == ["n > 1", ""]


def test_mermaid_is_a_flowchart() -> None:
    """With dashed edges for failures, conditions as labels, and states as classes."""
    written = mermaid(in_states(audit(), deep="failed", page="waiting"))

    assert written.startswith("flowchart TD\n")
    assert '    n3["✓ summarize"]\n' in written
    assert '-->|"size #60; 3"|' in written
    assert '-.->|"fallback"|' in written
    assert '{{"✓ ok (approval)"}}' in written
    assert "    classDef failed fill:" in written
    assert "class n6 failed" in written


NASTY = '"]<script>alert(1)</script>&#\n%%{init: {}}%%`\\|;'


def graph_with_special_characters(key: str = NASTY) -> Graph:
    """A graph with dangerous names."""
    nodes = tuple(RenderNode(str(at), f"{key}{at}", key, state="running") for at in range(3))
    lines = (RenderEdge("0", "1", condition=f"x == {key!r}"), RenderEdge("0", "2", on="failure"))
    return Graph(key, nodes, lines)


def test_names_are_escaped_in_mermaid() -> None:
    """Names may come from other programs."""
    lines = mermaid(graph_with_special_characters()).splitlines()

    assert len(lines) == 1 + 3 + 2 + 2
    assert all(line.count('"') in (0, 2) for line in lines)
    assert not any(sign in line for line in lines for sign in ("<", "%%", "`", "\\"))


def layout_of(graph: Graph) -> Layout:
    """The layout with boxes as wide as their keys."""
    return lay_out(graph, {node.id: 60 + 7 * len(node.key) for node in graph.nodes})


def test_labels_do_not_overlap() -> None:
    """A branch has a label for each case."""
    flow = Flow("f")
    ways: list[Any] = [
        (f"kind == 'number {at}'", ("way", {}, {"key": f"w{at}"})) for at in range(3)
    ]
    flow.branch(flow.task("a"), *ways, otherwise="other")
    labels = place_labels(layout_of(graph_of_compiled(flow.compile())))
    spans = [(x, y, len(short) * LABEL_CHARACTER) for x, y, short, _ in labels]

    assert len(spans) == 4
    for (x, y, wide), (other_x, other_y, other_wide) in combinations(spans, 2):
        assert abs(y - other_y) >= LABEL_HEIGHT or abs(x - other_x) >= (wide + other_wide) / 2


def test_pictures_are_reproducible() -> None:
    """So that they can be kept and compared."""
    graph = audit()

    assert layout_of(graph) == layout_of(graph)
    assert mermaid(graph) == mermaid(graph)
    assert [str(row) for row in rows(graph)] == [str(row) for row in rows(graph)]


def test_a_submitted_flow_looks_like_its_plan() -> None:
    """With states. Edges from the flow itself are not shown."""
    flow = "0" * 22
    nodes = (
        NodeView("a" * 22, "a", "a", "q", state="failed", fallback="b" * 22),
        NodeView("b" * 22, "b", "b", "q", state="running"),
        NodeView("c" * 22, "c", "c", "q"),
    )
    edges = (EdgeView(flow, "a" * 22), EdgeView("a" * 22, "c" * 22, condition="x > 1"))
    view = replace(VIEW, id=flow, nodes=nodes, edges=edges)

    assert text(graph_of_view(view)).splitlines() == [
        "✗ a",
        "├─ ▶ b  [fallback]",
        "└─ · c  [x > 1]",
    ]


def test_a_dynamic_map_is_the_parent_of_its_tasks() -> None:
    """Its children are below these tasks."""
    maker, last = "a" * 22, "b" * 22
    children = [child_id(maker, str(at)) for at in range(7)]
    nodes = (
        NodeView(maker, "check", "coordq.expand", "q", state="succeeded"),
        NodeView(last, "sum", "sum", "q"),
        *(
            NodeView(one, f"check.{at}", "check", "q", state="ready")
            for at, one in enumerate(children)
        ),
    )
    edges = (EdgeView(maker, last), *(EdgeView(one, last) for one in children))
    view = replace(VIEW, nodes=nodes, edges=edges)

    assert text(graph_of_view(view)).splitlines() == [
        "✓ check (map)",
        "└─ ○ check ×7",  # noqa: RUF001 - times
        "   └─ · sum",
    ]


def test_an_empty_graph_is_an_empty_picture() -> None:
    """For a flow whose tasks have expired."""
    nothing = Graph("f", (), ())

    assert text(nothing) == ""
    assert mermaid(nothing) == "flowchart TD\n"
    assert layout_of(nothing).positions == {}


GRAPHS = st.integers(1, 15).flatmap(
    lambda size: st.lists(
        st.tuples(st.integers(0, size - 1), st.integers(0, size - 1)), max_size=40, unique=True
    ).map(
        lambda pairs: Graph(
            "f",
            tuple(RenderNode(str(at), "k" * (at + 1), "t") for at in range(size)),
            tuple(RenderEdge(str(a), str(b)) for a, b in pairs if a < b),
        )
    )
)


@pytest.mark.integration
@given(GRAPHS)
def test_nodes_do_not_overlap_and_edges_go_down(graph: Graph) -> None:
    """In any graph, and inside the picture."""
    layout = layout_of(graph)
    positions = layout.positions

    layers: dict[float, list[Any]] = {}
    for place in positions.values():
        layers.setdefault(place.y, []).append(place)
        assert 0 <= place.x - place.width / 2 <= place.x + place.width / 2 <= layout.width
        assert 0 <= place.y - BOX_HEIGHT / 2 <= place.y + BOX_HEIGHT / 2 <= layout.height
    for layer in layers.values():
        layer.sort(key=lambda place: place.x)
        for left, right in pairwise(layer):
            assert left.x + left.width / 2 < right.x - right.width / 2
    for line, points in layout.routes:
        heights = [y for _, y in points]
        assert heights == sorted(set(heights))
        assert positions[line.parent].y < positions[line.child].y


@pytest.mark.integration
@given(GRAPHS)
def test_every_task_has_one_row(graph: Graph) -> None:
    """No task is missing or repeated."""
    shown = sorted(row.text for row in rows(graph, fold=False))

    assert shown == sorted(node.title for node in graph.nodes)


@pytest.mark.long
@pytest.mark.parametrize("draw", [mermaid, text])
def test_a_large_flow_is_drawn(draw: Any) -> None:
    """Ten thousand similar tasks are one node."""
    flow = Flow("f")
    wide = flow.map("leaf", range(10_000), into="n")
    flow.chain(wide.reduce("sum"), *(["node"] * 1000))

    assert "leaf ×10000" in draw(graph_of_compiled(flow.compile()))  # noqa: RUF001 - times


def test_an_only_child_is_drawn_below_its_parent() -> None:
    """A vertical edge is the easiest to follow."""
    flow = Flow("columns")
    parents = [flow.task(name) for name in ("left", "middle", "right")]
    flow.task("child", after=parents[-1])
    graph = graph_of_compiled(flow.compile())

    positions = lay_out(graph, {node.id: 100 for node in graph.nodes}).positions

    x = {node.key: positions[node.id].x for node in graph.nodes}
    assert x["child"] == x["right"]
