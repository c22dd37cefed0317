"""Results as JSON, and type hints that are resolved late or never."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel

from coordq.errors import UnrecognizedData
from coordq.work.handlers.signature import Signature
from coordq.work.handlers.type_checking_names import load_name
from tests.raising import raises_code
from tests.work.handlers.invalid_values import cyclic, deep


@dataclass
class Point:
    """A dataclass."""

    x: float


class Page(BaseModel):
    """A model."""

    url: str


def sign(fn: Callable[..., Any]) -> Signature:
    return Signature(fn, task=fn.__name__)


def anything(value, other=None): ...  # type: ignore[no-untyped-def]


@pytest.mark.parametrize(
    "value",
    [
        float("nan"),
        {"a": float("inf")},
        object(),
        cyclic(),
        deep(101),
        "\ud800",
        {object(): 1},
        Point(float("inf")),
        Page.model_construct(url=print),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_result_that_is_not_json_has_its_own_error(value: Any) -> None:
    """The work was done, but its result cannot be stored."""

    def untyped() -> Any: ...
    def typed() -> Page | Point: ...  # type: ignore[empty-body]

    for handler in (untyped, typed):
        with raises_code("result-not-json", match=handler.__name__):
            sign(handler).dump_result(value)


def test_a_result_is_not_validated_by_its_hint() -> None:
    """A wrong annotation does not undo the work."""

    def handler() -> Page: ...  # type: ignore[empty-body]

    assert json.loads(sign(handler).dump_result({"url": 3})) == {"url": 3}


def test_the_producer_notices_a_result_that_does_not_fit() -> None:
    """A typed handle never returns another type."""

    def handler() -> Page: ...  # type: ignore[empty-body]

    with pytest.raises(UnrecognizedData, match="return annotation"):
        sign(handler).load_result({"url": 3})


def test_text_with_nan_is_allowed() -> None:
    """Only the constant is refused."""
    assert sign(anything).dump_result(["NaN", "Infinity"]) == b'["NaN","Infinity"]'


def test_an_unusable_hint_is_refused_by_name() -> None:
    """When a worker starts, not when the first task arrives."""

    class Strange: ...

    def handler(fine: int, strange: Strange) -> None: ...

    signature = Signature(handler, task="handler", names=locals())
    with raises_code("invalid-agent", match="'strange'"):
        signature.prepare()


def test_hints_may_name_what_is_defined_below() -> None:
    """They are resolved on first use."""

    def handler(later: Later) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    signature = sign(handler)
    globals()["Later"] = int
    try:
        assert signature.bind(("3",), {}) == {"later": 3}
    finally:
        del globals()["Later"]


def test_an_undefined_name_is_refused() -> None:
    """The error contains it."""

    def handler(never: Never) -> None: ...  # type: ignore[name-defined]  # noqa: F821

    with raises_code("invalid-agent", match="Never"):
        sign(handler).prepare()


@pytest.mark.integration
def test_simple_signatures_do_not_import_pydantic() -> None:
    """It would cost every worker megabytes, and every import a tenth of a second."""
    program = """if True:
        import sys
        from coordq.work.handlers.agent import Agent
        agent = Agent("a")
        @agent.task
        def plain(url: str, n: int = 1, rest: dict[str, list[float]] | None = None) -> bool: ...
        plain.handler.prepare()
        plain.handler.bind_json(b'{"url": "u"}')
        assert "pydantic" not in sys.modules
    """
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_only_the_blocks_for_type_checkers_are_run_to_find_a_name(tmp_path: Path) -> None:
    """Any other block may have been skipped for a reason."""
    file = tmp_path / "app.py"
    file.write_text("if TYPE_CHECKING:\n    Id = int\nif DEBUG:\n    Fake = str\n")

    assert load_name("Id", {"__file__": str(file)}) is int
    with pytest.raises(NameError):
        load_name("Fake", {"__file__": str(file)})
