"""Guards, which keep the route cache from confusing texts that only look similar.

Embedders hardly notice numbers, negations and opposites: "enable user 17" is similar to "disable
user 71". Each guard extracts one such feature from a text. Texts with different features never
match in the route cache, however similar they are.

A guard that is too strict only causes a cache miss. A guard that is too lax sends a message to the
wrong agent.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import lru_cache
from typing import Final

from coordq.base.tokenizer import folded, words
from coordq.errors import InvalidOption

type Signature = tuple[tuple[str, ...], ...]
"""The features that similar texts must share, such as their numbers. See `GUARDS`."""

_CODE: Final = re.compile(
    r"""
      `[^`]+`                                # quoted code
    | "[^"]+"                                # a quotation
    | \b\w+://\S+                            # an address
    | (?<![\w.+-])[\w.+-]++@[\w-]+(?:\.[\w-]+)+  # mail
    | (?:~|\.{0,2})(?:/[\w.@+-]+)+/?         # a path
    | (?<!\S)--?[a-zA-Z][\w-]*              # a flag
    | \b\w+(?:(?:\.|::|->)\w+)+\b(?:\(\))?   # a.b, A::b
    | \b\w+\(\)                              # call()
    | \b\w*[^\W_]_[^\W_]\w*\b                # snake_case
    | \b[a-z]+[A-Z]\w*\b | \b(?:[A-Z][a-z0-9]+){2,}\b   # camelCase, PascalCase
    | \#\w+ | @\w+ | \$\w+                   # tags and names
    """,
    re.VERBOSE,
)
_SIGN: Final = re.compile(r"""[`"@/#$_(.-]|::""")
_CODE_SIGN: Final = re.compile(r"""[`"@/#$_(]|::|->|\w\.\w|(?<!\S)--?[a-zA-Z]""")
_CAMEL_CASE: Final = re.compile(r"[a-z0-9][A-Z]")
"""A cheap pre-check for camelCase, so that most texts can skip the slow `_CODE` search."""
_APOSTROPHE: Final = re.compile(r"['\u2019]")
_DIGIT: Final = re.compile(r"\d")
_ID: Final = re.compile(r"(?<![\w-])(?=[\w-]*\d)(?=[\w-]*[^\W\d_])\w+(?:-\w+)*+")
# Matches a number such as "1,000", "10:30" or "-1.5%".
_NUMBER: Final = re.compile(r"(?<![\w.,])[-+]?\d+(?:[.,:]\d+)*%?")
_NEGATIONS: Final = frozenset(
    words(
        "aren't barely can't cannot couldn't didn't doesn't don't except hadn't hardly "
        "hasn't haven't isn't neither never no nobody none nor not nothing nowhere "
        "shouldn't unless wasn't weren't without won't wouldn't cant dont wont isnt doesnt "
        "didnt non"
    )
)
_NUMBER_WORDS: Final = {
    word: str(number)
    for number, word in enumerate(
        words("zero one two three four five six seven eight nine ten eleven twelve")
    )
    if word != "one"  # "One" is also a pronoun.
} | {
    "first": "1st", "second": "2nd", "third": "3rd", "fourth": "4th", "fifth": "5th",
    "dozen": "12", "hundred": "100", "thousand": "1000",
}  # fmt: skip
_OPPOSITES: Final = """
accept/decline,reject,refuse add/remove,delete allow,permit/forbid,deny,block
always/never approve/disapprove arrive/depart attach/detach before/after
begin,start/end,finish,stop buy/sell cheap/expensive connect/disconnect
create/destroy,delete credit/debit encrypt/decrypt deploy/undeploy,rollback
upload/download early/late enable,activate/disable,deactivate enter/leave,exit
expand/collapse export/import fast,quick/slow fewer/more follow/unfollow full/empty
grant/revoke grow/shrink hide/show high/low higher/lower hire/fire in/out
include/exclude inbound,incoming/outbound,outgoing
increase,raise/decrease,reduce,lower inside/outside install/uninstall
internal/external join/leave large/small larger,bigger/smaller last,previous/next
left/right less/more load/unload lock/unlock long/short win,won/lose,lost
max,maximum/min,minimum merge/split mount/unmount mute/unmute new/old newest/oldest
on/off once/twice/thrice open/close pack/unpack pass/fail pause/resume
positive/negative private/public profit/loss promote/demote publish/unpublish
push/pull read/write send/receive register/unregister restore/delete rise/fall
save/discard subscribe/unsubscribe success/failure today/tomorrow/yesterday true/false
up/down with/without zip/unzip ascending/descending best/worst better/worse day/night
morning/afternoon/evening male/female north/south/east/west buyer/seller
sender/recipient monday/tuesday/wednesday/thursday/friday/saturday/sunday
january/february/march/april/may/june/july/august/september/october/november/december
"""
"""Groups of words with opposite meanings, separated by whitespace.

Within a group, `/` separates opposites and `,` separates synonyms, as in "add/remove,delete".
"""
_DIRECTIONS: Final = {"from": "from", "to": "to", "into": "to", "out": "from", "towards": "to"}
_DETERMINERS: Final = frozenset(
    words("a an the my our your his her their its this that these those")
)
_ENDINGS: Final = ("ing", "ed", "es", "s", "d")


def _sides_by_word() -> dict[str, tuple[tuple[int, int], ...]]:
    """Maps each word of `_OPPOSITES` to its positions there, as (group, side) pairs.

    For example, "accept" is at (0, 0). Its opposite "reject" is in the same group, at (0, 1).
    """
    sides: dict[str, tuple[tuple[int, int], ...]] = {}
    for opposite, text in enumerate(_OPPOSITES.split()):
        for side, alike in enumerate(text.split("/")):
            for word in alike.split(","):
                sides[word] = (*sides.get(word, ()), (opposite, side))
    return sides


_SIDES: Final = _sides_by_word()


def numbers(text: str) -> tuple[str, ...]:
    """Returns the numbers in a text: first those written in digits, then those spelled out.

    Each kind keeps its order, so that "3 to 7" differs from "7 to 3".
    """
    from_words = [_NUMBER_WORDS[word] for word in words(text) if word in _NUMBER_WORDS]
    if not _DIGIT.search(text):
        return tuple(from_words)
    digits = [match.group().lstrip("+").replace(",", ".") for match in _NUMBER.finditer(text)]
    return (*digits, *from_words)


def ids(text: str) -> tuple[str, ...]:
    """Returns the words that mix letters and digits, such as order numbers and hashes."""
    plain = folded(text)
    if not _DIGIT.search(plain):
        return ()
    return tuple(match.group() for match in _ID.finditer(plain))


def code(text: str) -> tuple[str, ...]:
    """Returns the quotations, addresses, paths, flags and identifiers, preserving case."""
    signs = _SIGN.search(text) and _CODE_SIGN.search(text)
    if not signs and not _CAMEL_CASE.search(text):
        return ()
    return tuple(sorted(match.group() for match in _CODE.finditer(text)))


def negation(text: str) -> tuple[str, ...]:
    """Returns ("no",) if a text has an odd number of negations, and otherwise ()."""
    text_words = words(text)
    if _NEGATIONS.isdisjoint(text_words) and not _APOSTROPHE.search(text):
        return ()
    count = sum([word in _NEGATIONS or word.endswith("n't") for word in text_words])
    return ("no",) if count % 2 else ()


def opposites(text: str) -> tuple[str, ...]:
    """Returns a code for each word in a text that has a known antonym, such as "start".

    The code is "<group>/<side>". Antonyms such as "start" and "stop" have the same group and
    different sides, while synonyms have the same code.
    """
    taken_sides = {side for sides in map(_sides, words(text)) for side in sides}
    return tuple(f"{opposite}/{side}" for opposite, side in sorted(taken_sides))


def direction(text: str) -> tuple[str, ...]:
    """Returns the origins and destinations in a text, such as "from ann" and "to bob".

    These distinguish "from Ann to Bob" from "from Bob to Ann".
    """
    text_words = words(text)
    if _DIRECTIONS.keys().isdisjoint(text_words):
        return ()
    features = set()
    for position, word in enumerate(text_words):
        way = _DIRECTIONS.get(word)
        if way is None:
            continue
        following = [
            later for later in text_words[position + 1 : position + 4] if later not in _DETERMINERS
        ]
        if following:
            features.add(f"{way} {following[0]}")
    both = {name.split()[0] for name in features} == {"from", "to"}
    return tuple(sorted(features)) if both else ()


@lru_cache(maxsize=8192)
def _sides(word: str) -> tuple[tuple[int, int], ...]:
    """Returns a word's entries in the table of antonyms (see `_sides_by_word`).

    Inflected forms such as "stopping" are found too.
    """
    if word in _SIDES:
        return _SIDES[word]
    for ending in _ENDINGS:
        stem = word.removesuffix(ending)
        if stem == word:
            continue
        undoubled = stem[:-1] if stem[-1:] == stem[-2:-1] else stem  # "stopp" becomes "stop"
        for form in (stem, f"{stem}e", undoubled):
            if form in _SIDES:
                return _SIDES[form]
    return ()


def _sides_differ(first: tuple[str, ...], second: tuple[str, ...]) -> bool:
    """Returns whether two texts use opposite words, such as "start" and "stop".

    Both arguments are results of `opposites`.
    """
    shared = _opposites_of(first) & _opposites_of(second)
    return not shared.isdisjoint(_opposites_of(set(first) ^ set(second)))


def _opposites_of(sides: Iterable[str]) -> set[str]:
    """Returns the `<group>` part of each "<group>/<side>" string that `opposites` returned."""
    return {side.partition("/")[0] for side in sides}


GUARDS: Final[dict[str, Callable[[str], tuple[str, ...]]]] = {
    "numbers": numbers,
    "ids": ids,
    "code": code,
    "negation": negation,
    "opposites": opposites,
    "direction": direction,
}
"""Maps each guard's name to a function that extracts one feature of a text, such as its numbers.

A guard prevents reusing the cached route of a similar text that differs in that feature.
"""
ALL: Final = tuple(GUARDS)


def check_guards(names: Iterable[str]) -> tuple[str, ...]:
    """Validates guard names and returns them in canonical order. Raises InvalidOption."""
    wanted = {names} if isinstance(names, str) else set(names)
    unknown = wanted - set(GUARDS)
    if unknown:
        raise InvalidOption(
            f"There is no guard {min(unknown)!r}. Use some of {', '.join(GUARDS)}.", option="guards"
        )
    return tuple(name for name in GUARDS if name in wanted)


def signature(text: str, guards: Iterable[str] = ALL) -> Signature:
    """Returns the features that a similar text must share to reuse this text's cached route."""
    return tuple(GUARDS[name](text) for name in guards)


def differs(first: Signature, second: Signature, guards: Iterable[str] = ALL) -> str | None:
    """Returns the name of the first feature in which two texts differ, such as "numbers".

    Returns None if all features match.
    """
    for name, of_first, of_second in zip(guards, first, second, strict=True):
        if of_first != of_second and (name != "opposites" or _sides_differ(of_first, of_second)):
            return name
    return None
