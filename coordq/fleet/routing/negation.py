"""Finds the clauses of an English text that say what the writer does not want.

An embedder gives "do not refund my order" almost the same vector as "refund my order", so the text
would be routed to refunds. However, most negations just report a problem, as in "I cannot log in",
and should be routed normally. This module therefore only looks for negated commands ("do not refund
it"), wishes ("I do not want a refund") and needs ("a refund is not necessary").
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from coordq.base.tokenizer import words

# Matches the end of a clause: punctuation (but not in "1,000"), or a word such as "but".
_CLAUSE_END: Final = re.compile(
    r"""[,:](?!\d)|\.(?!\w)|[;!?\n()\u2013\u2014]|\s-\s|\b(?:but|because|so(?!\ that))\b
    | \band(?=\ (?:please|do\ not|don.?t|never)\b)""",
    re.VERBOSE | re.IGNORECASE,
)
_QUOTATION: Final = re.compile(r'"[^"]*"|`[^`]*`|\u201c[^\u201c\u201d]*\u201d')
# Matches a contraction such as "don't" or "isnt", and captures the verb.
_CONTRACTED_NOT: Final = re.compile(r"\b(do|does|did|is|are|wo|would|should|must|need)n'?t\b")
_FILLER: Final = re.compile(
    r"\b(?:please|pls|kindly|just|really|actually|definitely|absolutely|also|ever|hi|hello|hey"
    r"|ok|okay|sorry|thanks|thank you|and|then|for now|after all|whatever you do) "
)
_NO_COMMAND: Final = (
    "you|we|i|they|forget|hesitate|let me|know|understand|see|remember|recogni[sz]e|have|think"
    r"|like|seem|got|came|had|saw|heard|been|\w+[^e ]ed"
)
"""Exceptions to the rule that a clause starting with "do not" or "never" forbids something.

If one of these words comes next, nothing is forbidden: "do not forget to pay", "never got it".
"""
_PATTERNS: Final = (
    # Matches "do not refund it".
    rf"^(?:do not|never) (?!(?:{_NO_COMMAND}) )",
    # Matches "you must not refund it".
    r"\b(?:you|we) (?:(?:must|should|shall|need) not|(?:must|should) never|do not have to)",
    # Matches "could you not refund it".
    r"^(?:let's|let us|better|(?:can|could|would) you|make sure (?:you|to)(?: do)?) not ",
    # Matches "hold off on the refund".
    r"^(?:hold off|forget|nevermind|disregard|skip|refrain from|nobody should) (?!my pass)",
    # Matches "under no circumstances refund it".
    r"\b(?:under no circumstances|on no account) ",
    # Matches "leave my order alone".
    r"^(?:leave|keep) .{0,80}\b(?:alone|as (?:it is|they are|is)|unchanged|untouched) ",
    # Matches "it must not be refunded".
    r"\b(?:must|should|is|are) (?:not|never) (?:to )?be (?:\w+ed|sent|written|made) ",
    # Matches "avoid refunding it".
    r"^avoid \w+ing ",
    # Matches "I never asked for a refund".
    r"\b(?:never asked|did not ask|changed (?:my|our) minds? about) ",
    # Matches "I will not renew".
    r"^(?:i|we) (?:will|wo) not (?!be able|make it)(?:be \w+ing|(?!be )\w+) ",
    # Matches "I do not want a refund".
    r"\b(?:do not|did not|no longer) (?:want|wish) ",
    # Matches "I would rather not renew".
    r"\b(?:rather|prefer|decided|(?:asked|told) you) (?:you |we )?(?:did |do )?not ",
    # Matches "I am not asking for a refund".
    r"\b(?:not|no longer) (?:asking|requesting|looking (?:for|to)|interested) ",
    # Matches "we decided against a refund".
    r"\b(?:decided against|nobody (?:needs|wants)) ",
    # Matches "I am not going to renew".
    r"^(?:i am|i'm|we are|we're) not (?:going|planning|trying) to (?!be able|make it)",
    # Matches "a refund is no longer needed".
    r"\b(?:not|no longer) (?:be )?(?:need|needs|needed|needing|required?|necessary) ",
    # Matches "no need to refund it".
    r"\b(?:no (?:need|reason to|point in)|(?:need|needs|want) no|(?:is|are) unnecessary) ",
    # Matches "no refund is necessary".
    r"^(?:no|nothing) .{0,80}\b(?:needs|needed|necessary|required|wanted) ",
    # Matches "nothing is wrong with my order".
    r"\b(?:nothing (?:is )?wrong|no (?:problems?|issues?|complaints?) (?:with|about)) ",
    # Matches "there is nothing to refund".
    r"\bnothing to (?!do )",
    # Matches "this is not about a refund".
    r"^(?:this is|it is|it's) not (?:about|a request) ",
)
_NEGATED: Final = re.compile("|".join(_PATTERNS))
"""Matches a clause that says what the writer does not want.

The clause must be normalized first. For example, "Please don't refund it" becomes
"do not refund it ", with a space after every word.
"""
# Matches a short refusal, such as "no refund please".
_NO_THANKS: Final = re.compile(r"no (?!idea|clue)(?:\S+ ){1,3}(?:please|thanks|thank you)")
_ALL_IS_WELL: Final = re.compile(
    r"(?:my|our|the|everything) (?:\S+ ){0,4}(?:is|are|works?|working|arrived) "
    r"(?:fine|perfectly|on time)(?: now| again)?(?: thanks| thank you)?"
)
"""Matches a text that only says that everything works, such as "my order arrived on time".

The pattern must match the whole text, because "it works fine here, but not there" reports a
problem.
"""
# Matches the start of a question, such as "why" or "do I".
_QUESTION: Final = re.compile(
    r"(?:how|why|what|which|who|where|when|if|is|are|does|do (?:i|we|you)|should) "
)
# Matches the start of a subordinate clause, such as "that" in "tables that we do not need".
_SUBORDINATE: Final = re.compile(
    r"(?<=\w )(?:that|which|who|whether|if|(?:the|all|any) \w+ (?:i|we)) "
)
# Matches a clause that continues a list, such as "or ship it" in "do not pack, label, or ship it".
_LIST_ITEM: Final = re.compile(r"\S+ $|(?:\S+ ){0,2}n?or ")
# Matches a clause that only states a fact, such as "it has arrived", but not "I want a refund".
_STATEMENT: Final = re.compile(
    r"(?:i|we|you|he|she|it|they|the|a|an|my|our|your|his|her|their|this|that|these|there"
    r"|everything|all)\b(?!.*\b(?:want|need|like) )"
)


@dataclass(frozen=True, slots=True)
class NegatedText:
    """A text that is split into its negated clauses and its other clauses."""

    unwanted: str
    """The clauses that say what is not wanted."""
    rest: str
    """The clauses that are not negated. May be empty."""
    rest_asks: bool
    """Whether `rest` contains a request ("send a new one"), not just a fact ("it has arrived")."""


def split_negated(text: str) -> NegatedText | None:
    """Splits a text into negated and other clauses. Returns None if no clause is negated."""
    whole = " ".join(words(text))
    if _NO_THANKS.fullmatch(whole) or _ALL_IS_WELL.fullmatch(whole):
        return NegatedText(text, "", rest_asks=False)
    unwanted: list[str] = []
    rest = []
    asks = False
    unquoted = _QUOTATION.sub(" ", text)
    for clause in _CLAUSE_END.split(unquoted if words(unquoted) else text):
        # Normalize the clause for the patterns: put a space after each word, expand "don't" to "do
        # not", and remove filler words such as "please".
        spaced = "".join(f"{word} " for word in words(clause))
        expanded = _CONTRACTED_NOT.sub(r"\1 not", spaced)
        plain = _FILLER.sub("", expanded)
        # In "do not, I repeat, refund it", the commas separate "do not" from its verb. Treat the
        # whole text as negated in that case.
        if plain in ("do not ", "never "):
            return NegatedText(text, "", rest_asks=False)
        continues_list = unwanted and _LIST_ITEM.match(plain)
        if continues_list or _is_negated(plain):
            unwanted.append(clause.strip())
        elif plain:
            rest.append(clause.strip())
            asks = asks or not _STATEMENT.match(plain)
    return NegatedText(", ".join(unwanted), ", ".join(rest), asks) if unwanted else None


def _is_negated(clause: str) -> bool:
    """Returns whether a clause says that something is not wanted.

    A negation in a question or a subordinate clause is ignored. For example, "drop the tables that
    we do not need" gives False.
    """
    match = _NEGATED.search(clause)
    if match is None or _QUESTION.match(clause):
        return False
    return not _SUBORDINATE.search(clause, 0, match.start())
