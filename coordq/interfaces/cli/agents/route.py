"""`coordq route`: find the agents or routes that match a text."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from coordq.interfaces.cli.click_base import ALIASES, CLIGroup, option, option_group
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.views.table import (
    Column,
    Row,
    print_fields,
    print_json,
    print_table,
    print_text,
)

if TYPE_CHECKING:
    from coordq.fleet.semantic.calibration import Calibration
    from coordq.fleet.semantic.evaluation import RouterEvaluation
    from coordq.fleet.semantic.evaluation_set import LabelledSet
    from coordq.fleet.semantic.router import SemanticRouter
    from coordq.fleet.semantic.routes_file import RoutesFile


NOT_FOUND: Final = 3
_EXAMPLES: Final = """\b
Examples:
  coordq route "I was charged twice"                    # the agent with matching interests
  coordq route "I was charged twice" --explain --top 3
  coordq route "bake bread" --routes routes.yaml --embedder semantic
  coordq route test labelled.yaml --min-accuracy 0.8    # measure the accuracy
  coordq route calibrate labelled.yaml --false-rate 0.01
"""
_ERROR_COLUMNS: Final = (
    Column("Text", truncate=True),
    Column("Expected"),
    Column("Actual"),
    Column("Score", right=True),
)
_ROUTE_COLUMNS: Final = (Column("Route"), Column("Texts", truncate=True))


class RouteGroup(CLIGroup):
    """A group without a command name: `coordq route "..."` means `coordq route to "..."`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Insert `to` before an option that the group does not have."""
        known = {name for param in self.get_params(ctx) for name in param.opts}
        if args and args[0].startswith("-") and args[0].split("=")[0] not in known:
            args = ["to", *args]
        return super().parse_args(ctx, args)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Insert `to` before a text that is not the name of a command."""
        if self.get_command(ctx, ALIASES.get(args[0], args[0])) is None:
            args = ["to", *args]
        return super().resolve_command(ctx, args)


_FILE: Final = click.Path(path_type=Path)
_router_options = option_group(
    option("--routes FILE", "Use the routes in this file.", type=_FILE),
    option("--agents", "With --routes: use the registered agents, too.", is_flag=True),
    option("--embedder NAME", "lexical (the default) or semantic."),
    option("--threshold SCORE", "Minimum similarity.", type=float),
    option("--fallback NAME", "The route if no other matches."),
)


@click.group("route", cls=RouteGroup, epilog=_EXAMPLES)
def route_command(_cli: GlobalOptions) -> None:
    """Find the agent whose interests match a text.

    `coordq route "TEXT"` is short for `coordq route to "TEXT"`.
    """


@route_command.command("to", epilog=_EXAMPLES)
@click.argument("text")
@option("--top N", "Print N matches at most.", type=int, default=1)
@option("--explain", "Print the reasons and the next best matches, too.", is_flag=True)
@_router_options
def route_to(cli: GlobalOptions, *, text: str, top: int, explain: bool, **router: Any) -> None:
    """Print the agent or route that matches a text.

    The exit code is 3 if nothing matches.
    """
    from coordq.fleet.semantic.routes import check_text

    check_text(text)
    decision = _router(cli, **router).route(text, top=top)
    if cli.json:
        print_json(decision)
    elif explain:
        print_text(*decision.explain())
    elif decision.route is None:
        print_text("Nothing matches; --explain shows the nearest routes.", err=True)
    else:
        print_text(*decision.routes)
    if decision.route is None:
        click.get_current_context().exit(NOT_FOUND)


@route_command.command("list")
@_router_options
def route_list(cli: GlobalOptions, **router: Any) -> None:
    """List the routes and the texts that describe them."""
    routes = [
        {"route": one.name, "texts": one.texts, "threshold": one.threshold}
        for one in _router(cli, **router).routes.values()
    ]
    empty = "There are no routes: agents need interests, see coordq agent."
    cli.print_table(routes, _ROUTE_COLUMNS, _route_rows, empty=empty)


def _route_rows(routes: Iterable[dict[str, Any]]) -> Iterable[Row]:
    return ((one["route"], "; ".join(one["texts"])) for one in routes)


@route_command.command("test")
@click.argument("labelled", type=_FILE)
@option("--min-accuracy SHARE", "Fail if the accuracy is lower.", type=click.FloatRange(0, 1))
@_router_options
def route_test(
    cli: GlobalOptions, *, labelled: Path, min_accuracy: float | None, **router: Any
) -> None:
    """Measure how many texts are routed correctly.

    LABELLED is a file with texts and their expected routes.
    """
    from coordq.fleet.semantic.evaluation import evaluate_router

    texts, tested = _labelled_router(cli, labelled, **router)
    evaluation = evaluate_router(tested, texts.texts)
    if cli.json:
        print_json({"embedder": tested.embedder.name, **evaluation.to_json()})
    else:
        _print_evaluation(tested, evaluation)
    if min_accuracy is not None and evaluation.accuracy < min_accuracy:
        print_text(
            f"The accuracy is {evaluation.accuracy:.1%}, less than {min_accuracy:.1%}.", err=True
        )
        click.get_current_context().exit(1)


@route_command.command("calibrate")
@click.argument("labelled", type=_FILE)
@option("--false-rate SHARE", "Accepted share of wrong matches.", type=float, default=0.01)
@_router_options
def route_calibrate(
    cli: GlobalOptions, *, labelled: Path, false_rate: float, **router: Any
) -> None:
    """Compute thresholds from texts with their expected routes.

    One is for --threshold, the other is for the similarity at which cached decisions are reused.
    LABELLED is a file as for `coordq route test`.
    """
    from coordq.fleet.semantic.calibration import similarity_for, threshold_for

    texts, tested = _labelled_router(cli, labelled, **router)
    threshold = threshold_for(tested, texts.texts, false_rate=false_rate)
    similarity = similarity_for(texts.pairs(), embedder=tested.embedder, false_rate=false_rate)
    if cli.json:
        print_json({"threshold": threshold, "similarity": similarity})
        return
    print_fields(
        [
            ("embedder", tested.embedder.name),
            ("threshold", _calibration(threshold, "texts")),
            ("similarity", _calibration(similarity, "pairs")),
        ]
    )


def _router(cli: GlobalOptions, **options: Any) -> SemanticRouter:
    from coordq.fleet.semantic.routes_file import read_routes

    file = options.pop("routes")
    return _make_router(cli, None if file is None else read_routes(file), **options)


def _labelled_router(
    cli: GlobalOptions, path: Path, **options: Any
) -> tuple[LabelledSet, SemanticRouter]:
    """The texts of a file, and a router for the routes of that file, --routes or the agents."""
    from coordq.fleet.semantic.evaluation_set import read_labelled, unknown
    from coordq.fleet.semantic.routes_file import read_routes

    texts, file = read_labelled(path), options.pop("routes")
    routes = read_routes(file) if file is not None else texts.file if texts.file.routes else None
    router = _make_router(cli, routes, **options)
    problem = unknown(texts, set(router.routes))
    if problem is not None:
        raise problem
    return texts, router


def _make_router(
    cli: GlobalOptions,
    file: RoutesFile | None,
    *,
    agents: bool,
    embedder: str | None,
    threshold: float | None,
    fallback: str | None,
) -> SemanticRouter:
    from coordq.fleet.semantic.router import SemanticRouter
    from coordq.fleet.semantic.routes_file import RoutesFile

    routes: dict[str, Any] = {}
    if file is None or agents:
        routes.update(cli.client.routing.routes())
    file = file or RoutesFile()
    return SemanticRouter(
        {**routes, **file.routes},
        embedder=file.embedder if embedder is None else embedder,
        threshold=file.threshold if threshold is None else threshold,
        fallback=file.fallback if fallback is None else fallback,
    )


def _print_evaluation(router: SemanticRouter, evaluation: RouterEvaluation) -> None:
    wrong, taken = evaluation.wrong, evaluation.taken
    print_fields(
        [
            ("embedder", f"{router.embedder.name}, threshold {router.threshold:g}"),
            ("texts", str(evaluation.texts)),
            ("correct", f"{evaluation.right} ({evaluation.accuracy:.1%})"),
            *((f"correct, {kind}", f"{share:.1%}") for kind, share in evaluation.by_kind.items()),
            ("wrong", f"{wrong} of {taken} matches ({evaluation.false_rate:.1%})"),
            ("in the best three", f"{evaluation.among_three:.1%}"),
        ]
    )
    if evaluation.misses:
        print_text("")
        rows = (
            (miss.text, miss.wanted or "none", miss.got or "none", f"{miss.score:.2f}")
            for miss in evaluation.misses
        )
        print_table(_ERROR_COLUMNS, rows)


def _calibration(result: Calibration, what: str) -> str:
    if result.threshold is None:
        return f"none has at most {result.target:.1%} errors in {result.considered:,} {what}"
    return (
        f"{result.threshold:.4f}: {result.wrong} of {result.taken:,} matching {what} are wrong "
        f"(at most {result.false_rate_at_most:.1%} with 95 % confidence)"
    )
