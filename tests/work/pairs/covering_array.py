"""Builds few rows in which each pair of values of two factors occurs, by the greedy method of AETG.

A row maps factors to values. A pattern maps some factors to several values each, and matches a row
that has one of them for each of these factors.
"""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import combinations, product
from typing import Any

Row = dict[str, Any]
Factors = Mapping[str, Sequence[Any]]
Pattern = Mapping[str, Collection[Any]]
Choice = tuple[str, Any]
Pair = frozenset[Choice]


def matches(pattern: Pattern, row: Row) -> bool:
    return all(factor in row and row[factor] in values for factor, values in pattern.items())


def rows_of(pattern: Pattern) -> Iterator[Row]:
    """Yields each combination of the values in a pattern."""
    for values in product(*pattern.values()):
        yield dict(zip(pattern, values, strict=True))


def pairs_in(row: Row) -> set[Pair]:
    return {frozenset(pair) for pair in combinations(row.items(), 2)}


def allowed_pairs(factors: Factors, forbidden: Sequence[Pattern]) -> list[Pair]:
    """Returns all pairs that no forbidden pattern matches."""
    return [
        frozenset(row.items())
        for first, second in combinations(factors, 2)
        for row in rows_of({first: factors[first], second: factors[second]})
        if not any(matches(pattern, row) for pattern in forbidden)
    ]


def cover(
    factors: Factors,
    *,
    seed: int,
    bases: Sequence[Row] = ({},),
    forbidden: Sequence[Pattern] = (),
    masking: Collection[Choice] = (),
    varied: Collection[str] = (),
) -> list[Row]:
    """Returns rows that contain all allowed pairs.

    Args:
        factors: The first value of each is the usual one, and is in no forbidden pattern. So an
            unfinished row can always be completed.
        bases: Each row extends one of these.
        masking: Values with which the rest of a row may not come into play. Such a row counts only
            for the pairs with that value.
        varied: Factors that often get another value than the usual one, even if no pair needs it.
            That costs no rows, and tries many triples.
    """
    chance = random.Random(seed)
    pairs = allowed_pairs(factors, forbidden)
    chance.shuffle(pairs)
    # The rows are fewest if the factors with the most values go first.
    pairs.sort(key=lambda pair: sum(len(factors[factor]) for factor, _ in pair), reverse=True)
    missing = set(pairs)

    def is_allowed(row: Row) -> bool:
        return not any(matches(pattern, row) for pattern in forbidden)

    def choose(options: Sequence[Row], row: Row, partners: Collection[Choice]) -> Row:
        """Returns the allowed option that makes the most missing pairs, or else the first."""

        def gain(option: Row) -> float:
            new_pairs = missing.intersection(map(frozenset, product(option.items(), partners)))
            return len(new_pairs) + chance.random() if new_pairs else 0

        ranked = sorted(options, key=gain, reverse=True)
        return next(option for option in ranked if is_allowed(row | option))

    rows = []
    for pair in pairs:
        if pair not in missing:
            continue
        row = dict(sorted(pair))
        masks = pair.intersection(masking)
        fitting = [base for base in bases if row.items() <= (row | base).items()]
        chance.shuffle(fitting)
        row |= choose(fitting, row, masks or row.items())
        open_factors = [factor for factor in factors if factor not in row]
        chance.shuffle(open_factors)
        for factor in open_factors:
            values = [value for value in factors[factor] if (factor, value) not in masking]
            if factor in varied and chance.random() < 0.5:
                chance.shuffle(values)
            row |= choose([{factor: value} for value in values], row, masks or row.items())
        missing -= {one for one in pairs_in(row) if masks <= one}
        rows.append({factor: row[factor] for factor in factors})
    return rows
