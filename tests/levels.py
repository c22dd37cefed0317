"""A pytest plugin that gives each test one of three levels, and runs the level that is asked for.

A test is `quick` unless it, its parameters or its module are marked `integration` or `long`, or it
uses one of `INTEGRATION_FIXTURES`. The marker `quick` exempts a test from the level of its module
and its fixtures. docs/internals/developing.md says what belongs to which level.

To mark a whole file, set `pytestmark`. The quick run does not import a file that has no quick test,
and has only the dependency group `test`, so import optional packages inside the test with
`pytest.importorskip`. Tests that depend on the order of their file must have the same level.

The quick tests are meant to run most lines of the package, and `./scripts/coverage` shows those
that they miss. More cases of code that they already run belong to the integration level, unless
each takes only a few milliseconds. Each guarantee needs a test through the public API, which is
quick unless it needs etcd, a model or an SDK.

`.ci/run` has to end within 60 minutes on two slow processors, which is why costly tests are long.
These stay in the integration level whatever they cost: the tests of guarantees and of stored data,
the main tests of crashes, shutdowns, forks and security, the examples of the README and the
tutorial, and at least one test of each feature. `forms.py` gives a test a short and a long form.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

LEVELS = ("quick", "integration", "long")
INTEGRATION_FIXTURES = frozenset(
    {
        "cluster",
        "etcd_url",
        "new_cluster",
        "new_spawner",
        "new_supervisor",
        "new_worker",
        "postgres",
        "sentinel_group",
    }
)
_LATER_MODULE = re.compile(r"^pytestmark = (\[\s+)?.*mark\.(integration|long)\b", re.MULTILINE)

_running_level: str | None = None


def level_of(test: pytest.Item) -> str:
    """The highest level that the markers and the fixtures of a test ask for."""
    names = {marker.name for marker in test.own_markers}
    if "quick" not in names:
        names |= {marker.name for marker in test.iter_markers()}
        if INTEGRATION_FIXTURES.intersection(getattr(test, "fixturenames", ())):
            names.add("integration")
    return max(names.intersection(LEVELS), key=LEVELS.index, default="quick")


def forbid_in_quick_tests(what: str) -> None:
    """Fails a quick test that needs `what`: CI would skip it first and not select it later."""
    if _running_level == "quick":
        pytest.fail(f"A quick test cannot use {what}. Mark it `integration` or `long`.")


def _chosen_level(config: pytest.Config) -> str:
    """The value of `--level`. By default, a run that names its tests takes all of them."""
    by_path = config.args_source is pytest.Config.ArgsSource.ARGS
    names_tests = by_path or config.option.keyword or config.option.markexpr
    return str(config.option.level or ("all" if names_tests else "quick"))


def _is_selected(test: pytest.Item, level: str) -> bool:
    runs_again = level == "long" and test.get_closest_marker("has_long_form") is not None
    return runs_again or level in {"all", level_of(test)}


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--level",
        choices=[*LEVELS, "all"],
        help="Run the tests of this level only. Default: all with a path, -k or -m, else quick.",
    )


def pytest_report_header(config: pytest.Config) -> str:
    """Says that tests are left out: with `-n`, pytest does not."""
    return f"level: {_chosen_level(config)} (--level takes {', '.join(LEVELS)} or all)"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """The quick run does not import a file whose tests all belong to a later level."""
    if _chosen_level(config) != "quick" or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text()
    return True if _LATER_MODULE.search(source) and "mark.quick" not in source else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    level = _chosen_level(config)
    config.hook.pytest_deselected(items=[test for test in items if not _is_selected(test, level)])
    items[:] = [test for test in items if _is_selected(test, level)]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    global _running_level  # noqa: PLW0603 - helpers of tests have no access to the request
    _running_level = level_of(item)
