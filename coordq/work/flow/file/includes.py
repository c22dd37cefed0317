"""Flows that are included in flow files: which files may be read, and how their steps are named.

A file may include files from its own folder and the folders below it, after symbolic links are
resolved. Somebody who runs a flow file of others has checked that folder, not everything that they
may read themselves.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from coordq.suggestions import did_you_mean
from coordq.work.flow.file.fields import FieldReader
from coordq.work.flow.file.text import SizeBudget
from coordq.work.flow.flow import Flow
from coordq.work.flow.step import Step, StepGroup

FILES_MAX: Final = 200
"""Files of one flow; a file that is included twice counts twice."""
DEPTH_MAX: Final = 20
"""Levels of files that include each other."""
SUFFIXES: Final = (".yaml", ".yml", ".json")


@dataclass(frozen=True, slots=True)
class IncludeScope:
    """The folder from which one flow may include files, and the files that it has read."""

    root: Path | None
    """None: the flow does not come from a file."""
    chain: tuple[Path, ...]
    """The files that are being read, each included by the one before it."""
    opened: list[Path]
    """All files of the flow so far. Every scope of one flow shares this list."""
    budget: SizeBudget
    options: Mapping[str, Any] = field(default_factory=dict)
    """Task options for all steps, unless the flow has its own."""

    @classmethod
    def of(cls, path: Path) -> IncludeScope:
        """The scope of a flow whose first file is at `path`."""
        resolved = path.resolve()
        return cls(resolved.parent, (resolved,), [], SizeBudget())

    def include(self, reader: FieldReader, place: str, name: str) -> tuple[Path, IncludeScope]:
        """The path of a file that another one includes, and its scope. Raises InvalidFlow."""
        if self.root is None:
            reader.refuse(place, f"only a file can include {name}: write its tasks here")
        path = reader.path.parent / name
        resolved = path.resolve()
        if not resolved.is_relative_to(self.root):
            reader.refuse(
                place,
                f"{name} lies outside {self.root}: a flow file can include files of its own folder "
                "and the folders below it; copy it there",
            )
        if resolved in self.chain:
            cycle = (*self.chain[self.chain.index(resolved) :], resolved)
            shown = " -> ".join(str(one.relative_to(self.root)) for one in cycle)
            reader.refuse(place, f"these files include each other: {shown}")
        if not resolved.is_file():
            reader.refuse(place, f"there is no file {path}{_similar_file(path)}")
        self.opened.append(resolved)
        if len(self.opened) > FILES_MAX or len(self.chain) >= DEPTH_MAX:
            reader.refuse(
                place,
                f"a flow may have up to {FILES_MAX} files, on {DEPTH_MAX} levels: build it in "
                "Python",
            )
        return path, replace(self, chain=(*self.chain, resolved))


def _similar_file(path: Path) -> str:
    try:
        names = [one.name for one in path.parent.iterdir() if one.suffix.lower() in SUFFIXES]
    except OSError:
        return ": its path is relative to the folder of this file"
    return did_you_mean(path.name, names)


@dataclass(frozen=True, slots=True)
class IncludedFlow:
    """A flow that becomes part of another one under a key."""

    flow: Flow
    steps: Mapping[str, Step | StepGroup]
    """Its steps and groups, by their keys in its own file."""

    def keys(self, key: str) -> list[str]:
        """The keys of its tasks in the outer file."""
        return [f"{key}.{inner}" for inner in self.steps]

    def add_to(
        self, outer: Flow, key: str, after: list[Step | StepGroup]
    ) -> dict[str, Step | StepGroup]:
        """Copy its steps into the outer flow. Returns them by their new keys."""
        outer.include(self.flow, key=key, after=after)
        for one in self.flow.about["milestones"]:
            needs = [outer[f"{key}.{inner}"] for inner in one["needs"]]
            by = {"by": one["by"] / 1000} if "by" in one else {}
            outer.milestone(f"{key}.{one['name']}", needs=needs, **by)
        return {
            f"{key}.{inner}": self._copy_of(outer, key, one) for inner, one in self.steps.items()
        }

    def returned_step(self, outer: Flow, key: str) -> Step | None:
        """The copy, in the outer flow, of the step whose result this flow returns."""
        inner = self.flow.returned
        return None if inner is None else outer[f"{key}.{inner.key}"]

    def last_steps(self, outer: Flow, key: str) -> StepGroup:
        """The copies, in the outer flow, of the steps after which no other one runs on success."""
        specs = self.flow.specs
        parents = {
            parent
            for spec in specs.values()
            for parent, edge in spec.edges.items()
            if edge.on != "failure"
        }
        last = [
            outer[f"{key}.{step.key}"]
            for step, spec in specs.items()
            if step not in parents and spec.fallback_of is None
        ]
        return StepGroup(outer, last)

    @staticmethod
    def _copy_of(outer: Flow, key: str, inner: Step | StepGroup) -> Step | StepGroup:
        if isinstance(inner, Step):
            return outer[f"{key}.{inner.key}"]
        if inner.over is not None:
            return StepGroup(outer, (), over=outer[f"{key}.{inner.over.key}"])
        return StepGroup(outer, [outer[f"{key}.{step.key}"] for step in inner])
