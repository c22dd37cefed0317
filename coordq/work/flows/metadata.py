"""Description, labels, milestones and return value of a flow that is being built."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from coordq.work.flows.edges import check_owner, links
from coordq.work.flows.model import refuse
from coordq.work.flows.step import Step, StepSpec
from coordq.work.tasks.options import to_unix_ms

ABOUT_MAX: Final = 10_000
"""Characters of the description, and of all labels together."""


class FlowMetadata:
    """The methods of a Flow that describe it; they do not add steps."""

    name: str
    about: dict[str, Any]
    _keys: dict[str, Step]
    _specs: dict[Step, StepSpec]

    @property
    def returned(self) -> Step | None:
        """The step whose result the flow returns; None if `returns` was not called."""
        return self._keys[self.about["returns"]] if self.about["returns"] else None

    def returns(self, step: Step, /) -> None:
        """Return the result of one step from the flow, instead of a dictionary of results.

        If the step fails, this is the result of its fallback. It is None if the flow succeeds
        without the step, because that was skipped or its failure was handled. Raises InvalidFlow.
        """
        if not isinstance(step, Step):
            refuse(self.name, "", f"it cannot return {step!r:.60}: give one step, such as a join")
        check_owner(self, step.key, step)  # type: ignore[arg-type] # a Flow has the rest
        if self.about["returns"]:
            refuse(self.name, step.key, f"the flow returns {self.about['returns']!r} already")
        spec = self._specs[step]
        if spec.callback_on or spec.map_args is not None:
            refuse(
                self.name,
                step.key,
                "neither a callback nor a map can be returned: return a join of it",
            )
        self.about["returns"] = step.key

    def milestone(self, name: str, /, *, needs: Any, by: datetime | float | None = None) -> None:
        """Add a milestone, which is reached when some steps have succeeded.

        needs: steps or groups. by: the deadline, an aware datetime or seconds since 1970.
        """
        if not isinstance(name, str) or not name.strip():
            refuse(self.name, "", f"milestone {name!r:.60}: give it a name")
        if any(one["name"] == name for one in self.about["milestones"]):
            refuse(self.name, "", f"there is a milestone {name!r} already")
        keys = [link.step.key for link in links(self, name, needs)]  # type: ignore[arg-type]
        if not keys:
            refuse(self.name, "", f"milestone {name!r} needs steps")
        due = {"by": to_unix_ms(by)} if by is not None else {}
        self.about["milestones"].append({"name": name, "needs": keys, **due})


def new_metadata(name: str, description: Any, labels: Any) -> dict[str, Any]:
    """The metadata of a new flow. Raises InvalidFlow."""
    if not isinstance(description, str) or len(description) > ABOUT_MAX:
        refuse(name, "", f"description: give text of at most {ABOUT_MAX:,} characters")
    pairs: dict[Any, Any] = dict(labels or {}) if isinstance(labels, Mapping | None) else {0: 0}
    texts = [text for pair in pairs.items() for text in pair]
    if not all(isinstance(text, str) for text in texts) or sum(map(len, texts)) > ABOUT_MAX:
        refuse(name, "", f"labels: give texts by name, at most {ABOUT_MAX:,} characters")
    return {"description": description, "labels": pairs, "milestones": [], "returns": ""}
