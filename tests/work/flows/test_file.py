"""Flow files."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from coordq.errors import InvalidFlow
from coordq.work.flows.file.parser import parse_file, read_file
from coordq.work.flows.model import CompiledNode
from coordq.work.flows.render.graph import graph_of_compiled
from coordq.work.flows.render.text import text as text_of
from coordq.work.tasks.options.backoff import encode_backoff

WHOLE = """
name: audit
description: ${who}'s audit costs 5$$
labels: {team: docs}
ttl: 2h
options: {queue: audits}
parameters: {depth: "2", who: nobody}
tasks:
  deep_audit:
    inputs: {report: summarize, part: picked.deep.0, either: picked | list_files, all: [picked]}
    when: quality_score < 0.8
    of: summarize
    timeout: 5m
    backoff: [1s, 10s]
    capabilities: [llm, http]
    fallback: [{task: quick_audit, inputs: {report: summarize, why: $error}}, bare]
  list_files: {args: {repository: "${repository}/${depth}"}}
  picked: {task: pick, after: [{task: list_files, if_failed: skip, when: n > 1}]}
  check: {map: {over: list_files.changed, into: file}}
  two: {map: {over: [a, b], into: x}, args: {y: 1}, after: list_files, on: always}
  summarize: {inputs: {found: check, most: two}, if_failed: continue}
  log: {inputs: {why: "picked!", x: "picked?"}}
  ship: {approval: "Ship it?", after: deep_audit}
  pause: {timer: 5m, after: ship}
  heard: {signal: deploy, after: pause}
on_failure: page
on_success: {task: cheer, args: {loud: true}, key: hooray}
"""


def planned(text: str, name: str = "flow.yaml", **given: str) -> dict[str, CompiledNode]:
    """The nodes by key."""
    return {node.key: node for node in parse_file(text, Path(name), given).compile().nodes}


def test_all_keys_of_a_file() -> None:
    """With tasks in any order."""
    flow = parse_file(WHOLE, Path("f.yaml"), {"repository": "r", "depth": "9"})
    plan = flow.compile()
    nodes = {node.key: node for node in plan.nodes}
    deep = nodes["deep_audit"].template.spec

    assert (plan.name, plan.ttl_s) == ("audit", 7200)
    assert plan.about["description"] == "nobody's audit costs 5$"
    assert json.loads(nodes["list_files"].args) == {"repository": "r/9"}
    assert (deep.queue, deep.timeout_ms, deep.capabilities) == ("audits", 300_000, ("http", "llm"))
    assert deep.backoff is not None
    assert encode_backoff(deep.backoff).startswith("s:1000,10000:")
    assert nodes["two.0"].parents[0].on == "always"
    assert (nodes["heard"].signal, nodes["pause"].delay_ms) == ("deploy", 300_000)
    assert nodes["hooray"].template.spec.name == "cheer"


def test_the_graph_of_a_file() -> None:
    """With all its edges."""
    flow = parse_file(WHOLE, Path("f.yaml"), {"repository": "r"})

    assert text_of(graph_of_compiled(flow.compile())).splitlines() == [
        "list_files",
        "├─ picked (pick)  [n > 1, or skip]",
        "│  └─ log  [always]",
        "├─ check (map)",
        "│  └─ summarize  [or continue]  also after two.0 [or continue], two.1 [or continue]",
        "│     └─ deep_audit  [quality_score < 0.8]  also after picked, list_files",
        "│        ├─ deep_audit.fallback (quick_audit)  [fallback]",
        "│        │  └─ deep_audit.fallback.2 (bare)  [fallback]",
        "│        └─ ship (approval)",
        "│           └─ pause (timer)",
        "│              └─ heard (signal)",
        "│                 ├─ hooray (cheer)  [on_success]  also after log [on_success]",
        (
            "│                 └─ page  [on_failure]  also after log [on_failure], "
            "list_files [on_failure]"
        ),
        "├─ two.0 (two)  [always]",
        "└─ two.1 (two)  [always]",
    ]


def test_flow_files_can_be_json() -> None:
    """With the same keys."""
    data: dict[str, Any] = {
        "name": "f",
        "tasks": {"a": {"args": {"x": [1, None, "${y}"]}}, "b": {"inputs": {"z": "a"}}},
    }
    nodes = planned(json.dumps(data), "flow.JSON".lower(), y="!")

    assert json.loads(nodes["a"].args) == {"x": [1, None, "!"]}
    assert [edge.parent for edge in nodes["b"].parents] == [nodes["a"].id]


def test_yaml_is_restricted_to_json() -> None:
    """`on`, `yes` and dates are texts."""
    args = "{on: yes, when: 2026-01-01, n: 0x10, t: true, e: ~, f: 1.5, s: 12:30:00}"
    nodes = planned(f"name: f\ntasks:\n  a: {{args: {args}}}\n  b: {{after: a, on: failure}}")

    assert json.loads(nodes["a"].args) == {
        "on": "yes",
        "when": "2026-01-01",
        "n": 16,
        "t": True,
        "e": None,
        "f": 1.5,
        "s": "12:30:00",
    }
    assert nodes["b"].parents[0].on == "failure"


def test_a_task_can_consist_of_its_key() -> None:
    """It is also its name."""
    assert planned("name: f\ntasks: {a: }")["a"].template.spec.name == "a"


def test_the_longest_key_wins() -> None:
    """Keys and paths may contain dots."""
    nodes = planned(
        "name: f\ntasks: {a: {}, a.b: {}, c: {inputs: {x: a.b.c, y: 'a.c?', z: 'a?.c', e: 'a!.m'}}}"
    )
    long, short = nodes["a.b"].id, nodes["a"].id

    assert json.loads(nodes["c"].args)["$from"] == {
        "x": f"{long}/c",
        "y": f"{short}?/c",
        "z": f"{short}?/c",
        "e": f"{short}!/m",
    }


def test_values_of_parameters_are_not_substituted() -> None:
    """They may come from others."""
    nodes = planned("name: f\ntasks: {a: {args: {x: '${y}'}}}", y="${z} $$")

    assert json.loads(nodes["a"].args) == {"x": "${z} $$"}


def test_unreadable_files_are_refused(tmp_path: Path) -> None:
    """With the reason."""
    (tmp_path / "latin.yaml").write_bytes(b"name: \xe9")
    (tmp_path / "fine.yaml").write_text("\ufeffname: f\ntasks: {a: {}}")

    with pytest.raises(InvalidFlow, match="cannot be read: No such file"):
        read_file(tmp_path / "none.yaml")
    with pytest.raises(InvalidFlow, match="it is not UTF-8 text"):
        read_file(tmp_path / "latin.yaml")
    assert len(read_file(tmp_path / "fine.yaml")) == 1


def test_a_fallback_may_be_a_later_task_or_have_arguments_of_its_own() -> None:
    """Without any, it gets those of the task that has failed."""
    nodes = planned(
        """
        name: f
        tasks:
          a: {args: {n: 1}, fallback: [{task: own, args: {n: 2}}, {task: same}]}
          b: {fallback: spare}
          spare: {task: rescue}
        """
    )

    assert json.loads(nodes["a.fallback"].args) == {"n": 2}
    assert json.loads(nodes["a.fallback.2"].args) == {"n": 1}
    assert nodes["b"].fallback == nodes["spare"].id


def test_alternative_inputs_may_have_paths() -> None:
    """A whole result and a part of another may stand side by side."""
    nodes = planned("name: f\ntasks: {a: {}, b: {}, c: {inputs: {x: a.n | b}}}")

    assert [edge.parent for edge in nodes["c"].parents] == [nodes["a"].id, nodes["b"].id]
    assert "/n" in json.dumps(json.loads(nodes["c"].args)["$from"]["x"])
