"""Flows that are included in flow files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from coordq.errors import CoordqError, InvalidFlow
from coordq.work.flow.file.includes import DEPTH_MAX, FILES_MAX
from coordq.work.flow.file.parser import read_file
from coordq.work.flow.plan import FlowPlan

PUBLISH = """
name: publish
ttl: 2h
parameters: {where: nowhere}
options: {queue: web}
tasks:
  render: {args: {to: "${where}"}, fallback: [{task: plain}]}
  pages: {map: {over: render.pages, into: page}}
  upload: {inputs: {pages: pages}}
  log: {after: render, on: always}
returns: upload
milestones: [{name: rendered, needs: [render]}]
"""


def plan_of(folder: Path, text: str, **given: str) -> FlowPlan:
    """The plan of a flow file."""
    (folder / "main.yaml").write_text(text)
    return read_file(folder / "main.yaml", given).plan()


def edges(plan: FlowPlan, key: str) -> set[tuple[str, str]]:
    """Parent and outcome of the edges into a step."""
    keys = {step.id: step.key for step in plan.steps}
    step = next(one for one in plan.steps if one.key == key)
    return {(keys[edge.parent], edge.on) for edge in step.parents}


def sources(plan: FlowPlan, key: str) -> dict[str, object]:
    """The inputs of a step, with keys for ids."""
    keys = {step.id: step.key for step in plan.steps}
    step = next(one for one in plan.steps if one.key == key)
    text = json.dumps(json.loads(step.args).get("$from", {}))
    for step_id, name in keys.items():
        text = text.replace(step_id, name)
    found: dict[str, object] = json.loads(text)
    return found


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A folder with a flow file in a folder below it."""
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "publish.yaml").write_text(PUBLISH)
    return tmp_path


def test_another_file_can_be_included(site: Path) -> None:
    """With its own options, and the parameters from `set`."""
    plan = plan_of(
        site,
        """
name: main
options: {queue: audits}
tasks:
  audit: {}
  out: {flow: site/publish.yaml, set: {where: "${host}"}, after: audit}
  tell: {inputs: {url: out}}
  count: {inputs: {pages: out.pages, first: out.render.pages.0}}
  close: {after: out}
""",
        host="web-1",
    )
    steps = {step.key: step for step in plan.steps}

    assert {key for key in steps if key.startswith("out.")} == {
        f"out.{one}" for one in ("render", "render.fallback", "pages", "upload", "log")
    }
    assert edges(plan, "out.render") == {("audit", "success")}
    assert json.loads(steps["out.render"].args)["to"] == "web-1"
    assert steps["out.upload"].template.spec.queue == "web"
    assert steps["tell"].template.spec.queue == "audits"
    assert sources(plan, "tell") == {"url": "out.upload"}
    assert sources(plan, "count") == {"pages": "out.pages*", "first": "out.render/pages/0"}
    assert edges(plan, "close") == {("out.upload", "success"), ("out.log", "success")}
    assert plan.about["milestones"] == [{"name": "out.rendered", "needs": ["out.render"]}]
    assert (plan.name, plan.ttl_s, "returns" in plan.about) == ("main", 3600, False)


def test_a_flow_can_be_inline(tmp_path: Path) -> None:
    """It has the options of the file, unless it has its own."""
    plan = plan_of(
        tmp_path,
        """
name: main
options: {queue: audits, max_attempts: 7}
tasks:
  deep:
    flow:
      options: {max_attempts: 2}
      tasks:
        look: {}
        again: {flow: {tasks: {look: {}}}, after: look}
      returns: again.look
  tell: {inputs: {x: deep}, after: deep.look}
returns: deep.again.look
""",
    )
    steps = {step.key: step for step in plan.steps}

    assert set(steps) == {"deep.look", "deep.again.look", "tell"}
    spec = steps["deep.again.look"].template.spec
    assert (spec.queue, spec.max_attempts, steps["tell"].template.spec.max_attempts) == (
        "audits",
        2,
        7,
    )
    assert edges(plan, "deep.again.look") == {("deep.look", "success")}
    assert sources(plan, "tell") == {"x": "deep.again.look"}
    assert plan.about["returns"] == "deep.again.look"


def test_an_included_flow_can_run_after_any_outcome(tmp_path: Path) -> None:
    """Like a task."""
    text = "name: m\ntasks:\n  p: {flow: {tasks: {a: {}}}, after: {task: q, on: always}}\n  q: {}\n"

    assert edges(plan_of(tmp_path, text), "p.a") == {("q", "always")}


def test_a_file_can_be_included_several_times(site: Path) -> None:
    """Paths are relative to the including file."""
    (site / "site" / "all.json").write_text(
        json.dumps({"name": "all", "tasks": {"p": {"flow": "publish.yaml"}}})
    )
    text = "name: main\ntasks:\n  a: {flow: site/all.json}\n  b: {flow: site/all.json, after: a}\n"

    plan = plan_of(site, text)

    assert len(plan.steps) == 10
    assert edges(plan, "b.p.render") == {("a.p.upload", "success"), ("a.p.log", "success")}


def test_files_cannot_include_each_other(tmp_path: Path) -> None:
    """The error has the path of the cycle."""
    (tmp_path / "sub").mkdir()
    (tmp_path / "a.yaml").write_text("name: a\ntasks: {x: {flow: sub/b.yaml}}")
    (tmp_path / "sub" / "b.yaml").write_text("name: b\ntasks: {x: {flow: ../a.yaml}}")
    (tmp_path / "self.yaml").write_text("name: s\ntasks: {x: {flow: ./sub/../self.yaml}}")

    with pytest.raises(InvalidFlow, match=r"a\.yaml -> sub/b\.yaml -> a\.yaml") as caught:
        read_file(tmp_path / "a.yaml")
    with pytest.raises(InvalidFlow, match=r"self\.yaml -> self\.yaml"):
        read_file(tmp_path / "self.yaml")

    assert caught.value.facts["place"] == "tasks.x.flow"


def test_files_outside_the_folder_are_not_read(tmp_path: Path) -> None:
    """By no kind of path or link."""
    folder = tmp_path / "mine"
    (folder / "in").mkdir(parents=True)
    (tmp_path / "secret.yaml").write_text("name: s\ntasks: {x: {}}")
    (folder / "link.yaml").symlink_to(tmp_path / "secret.yaml")
    (folder / "in" / "up.yaml").write_text("name: u\ntasks: {x: {flow: ../../secret.yaml}}")
    (folder / "in" / "side.yaml").write_text("name: u\ntasks: {x: {flow: ../fine.yaml}}")
    (folder / "fine.yaml").write_text("name: f\ntasks: {x: {}}")
    secret = str(tmp_path / "secret.yaml")

    for path in ("../secret.yaml", secret, "link.yaml", "in/up.yaml", "../none.yaml"):
        with pytest.raises(InvalidFlow, match=r"lies outside .* of its own folder"):
            plan_of(folder, f"name: m\ntasks: {{p: {{flow: {path}}}}}")

    assert len(plan_of(folder, "name: m\ntasks: {p: {flow: in/side.yaml}}").steps) == 1
    inside = str(folder / "fine.yaml")
    assert len(plan_of(folder, f"name: m\ntasks: {{p: {{flow: {inside}}}}}").steps) == 1


BAD = [
    ("p: {flow: pulbish.yaml}", r"tasks\.p\.flow: there is no file .*did you mean 'publish\.yaml'"),
    ("p: {flow: none/x.yaml}", "its path is relative to the folder of this file"),
    ("p: {flow: .}", "there is no file"),
    ("p: {flow: [7]}", "write the path of a flow file, or a flow"),
    ("p: {flow: ''}", "write the path of a flow file, or a flow"),
    ("p: {flow: publish.yaml, queue: x}", "queue is not known"),
    ("p: {flow: publish.yaml, map: [1]}", "it cannot be map and flow at once"),
    ("p: {flow: publish.yaml, set: {where: [3]}}", "write names with texts"),
    ("p: {flow: publish.yaml, set: {wher: x}}", r"publish\.yaml: it does not use \$\{wher\}"),
    (
        "p: {flow: {tasks: {a: {}}}, set: {b: c}}",
        r"tasks\.p\.set: it is for a flow of another file",
    ),
    ("p: {flow: needs.yaml}", r"\$\{x\} has no value: add `set: \{x: \.\.\.\}` in main\.yaml"),
    ("p: {set: {b: c}}", r"tasks\.p\.set: it is for a flow of another file"),
    ("p: {flow: {tasks: {}}}", r"main\.yaml: tasks\.p\.flow\.tasks: write at least one task"),
    ("p: {flow: {tasks: {a: {afer: b}}}}", r"tasks\.p\.flow\.tasks\.a: afer is not known"),
    ("p: {flow: {tasks: {a: {}}, parameters: {}}}", "write them at the top of the file"),
    ("p: {flow: {tasks: {a: {}}, on_failure: x}}", r"tasks\.p: .*on_failure is about a whole flow"),
    ("p: {flow: {tasks: {a: {}}}}\n  q: {inputs: {x: p}}", "flow p returns nothing.*such as p.a"),
    (
        "p: {flow: {tasks: {a: {}}}}\n  q: {after: p.b}",
        r"there is no task 'p\.b'; did you mean 'p\.a'",
    ),
    ("p: {flow: {tasks: {a: {}}}}\n  q: {fallback: p}", "p is, or is in, a flow"),
    ("p: {flow: {tasks: {a: {}}}}\n  q: {fallback: [p.a]}", "p.a is, or is in, a flow"),
    ("p: {flow: {tasks: {a: {}}}, after: q}\n  q: {after: p.a}", "wait for each other: .*p.*q"),
    ("p: {flow: broken.yaml}", r"broken\.yaml: tasks: write at least one task"),
    ("p: {flow: text.yaml}", r"text\.yaml: it is not a mapping"),
]


@pytest.mark.parametrize(("text", "words"), BAD, ids=[bad[0][:60] for bad in BAD])
def test_invalid_includes_are_refused(tmp_path: Path, text: str, words: str) -> None:
    """With the file and the place."""
    (tmp_path / "publish.yaml").write_text(PUBLISH)
    (tmp_path / "broken.yaml").write_text("name: x")
    (tmp_path / "text.yaml").write_text("hello")
    (tmp_path / "needs.yaml").write_text('name: n\ntasks: {a: {args: {b: "${x}"}}}')

    with pytest.raises(CoordqError, match=f"(?s){words}") as caught:
        plan_of(tmp_path, f"name: main\ntasks:\n  {text}\n")

    assert caught.value.code == "invalid-flow"
    assert "file" in caught.value.facts


def test_the_number_of_files_is_limited(tmp_path: Path) -> None:
    """Few bytes could otherwise describe an endless flow."""
    many = "\n".join(f"  t{n}: {{flow: leaf.yaml}}" for n in range(FILES_MAX + 1))
    (tmp_path / "leaf.yaml").write_text("name: leaf\ntasks: {a: {}}")
    for level in range(DEPTH_MAX + 1):
        (tmp_path / f"d{level}.yaml").write_text(
            f"name: d\ntasks: {{x: {{flow: d{level + 1}.yaml}}}}"
        )
    (tmp_path / f"d{DEPTH_MAX + 1}.yaml").write_text("name: d\ntasks: {x: {}}")

    with pytest.raises(InvalidFlow, match=f"up to {FILES_MAX} files"):
        plan_of(tmp_path, f"name: main\ntasks:\n{many}\n")
    with pytest.raises(InvalidFlow, match=f"on {DEPTH_MAX} levels"):
        read_file(tmp_path / "d0.yaml")
