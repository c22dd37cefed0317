"""The signed list of judges that an operator has admitted.

Each change creates a new version of the list, with a new signature.

A list may require new judges to present a proof of work (Hashcash; Back, 2002). Finding a proof
takes 2**bits SHA-256 hashes on average, while checking it takes one hash. A proof is tied to the
judge's key, the group and the operator.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from itertools import count
from typing import Any, Final

from coordq.base.json_fields import JSONFields
from coordq.base.names import check_name
from coordq.base.number_validation import is_whole, whole
from coordq.coordination.verdicts.protocol.encoding import (
    canonical_json,
    exact_fields,
    read_document,
)
from coordq.coordination.verdicts.protocol.evidence import Evidence
from coordq.coordination.verdicts.protocol.messages import JUDGES_MAX
from coordq.coordination.verdicts.protocol.signing_key import (
    SigningKey,
    check_public_key,
    invalid_key,
    is_signed_by,
)
from coordq.errors import InvalidInput, InvalidOption, InvalidSetting, NotFound, Refused, is_error

FAULTS_MAX: Final = (JUDGES_MAX - 1) // 3
LISTED_MAX: Final = 256
_TEXT_MAX: Final = 100
WORK_BITS_MAX: Final = 40


@dataclass(frozen=True, slots=True)
class JudgeInfo(JSONFields):
    """One judge. The owner, role and model are declared by the operator and cannot be verified."""

    name: str
    public_key: str
    owner: str
    """The person or organization that controls the key."""
    role: str = ""
    model: str = ""
    excluded: bool = False
    since_version: int = 1
    """The version of the list in which the judge was last admitted.

    Evidence of misbehavior from before this version cannot be used to exclude the judge.
    """

    def __post_init__(self) -> None:
        check_name("judge", self.name)
        check_public_key(self.public_key, of=f"the judge {self.name!r}")
        for option, least in (("owner", 1), ("role", 0), ("model", 0)):
            text = getattr(self, option)
            is_plain = isinstance(text, str) and text.isprintable() and text == text.strip()
            if not is_plain or not least <= len(text) <= _TEXT_MAX:
                raise InvalidOption(
                    f"{option}={text!r:.60} of the judge {self.name!r}: use {least} to "
                    f"{_TEXT_MAX} printable characters, without spaces at the ends."
                )


@dataclass(frozen=True)
class JudgeList(JSONFields):
    """One version of a group's list of judges. Use `client.judges` to change it."""

    namespace: str
    group: str
    version: int
    faults: int
    """How many of the listed judges may lie. Each decision has at least 3 * faults + 1 judges."""
    work_bits: int
    """Admission needs a proof of work of 2**work_bits hashes; 0 for none."""
    judges: tuple[JudgeInfo, ...]
    operator_public_key: str
    """The public key that signs all versions."""
    signature: str = ""

    def __post_init__(self) -> None:
        check_name("namespace", self.namespace)
        check_name("group", self.group)
        whole("version", self.version, 1, 2**53)
        whole("faults", self.faults, 1, FAULTS_MAX)
        whole("work_bits", self.work_bits, 0, WORK_BITS_MAX)
        check_public_key(self.operator_public_key, of="the operator")
        if len(self.judges) > LISTED_MAX:
            raise invalid_list(f"A list has at most {LISTED_MAX} judges. Remove one first.")
        seen = {("public_key", self.operator_public_key): "the operator"}
        for judge in self.judges:
            for field in ("name", "public_key", "owner"):
                entry = field, getattr(judge, field).casefold()
                if entry in seen:
                    raise invalid_list(
                        f"The judge {judge.name!r} has the same {field.replace('_', ' ')} as "
                        f"{seen[entry]}. Give each judge its own name, key and owner."
                    )
                seen[entry] = f"the judge {judge.name!r}"

    @cached_property
    def statement(self) -> bytes:
        """The bytes that the operator signs."""
        return canonical_json(["coordq judge list 1", self.to_json() | {"signature": ""}])

    @cached_property
    def digest(self) -> str:
        """The SHA-256 of `statement`."""
        return sha256(self.statement).hexdigest()

    @cached_property
    def active(self) -> tuple[JudgeInfo, ...]:
        """The judges that are not excluded."""
        return tuple(judge for judge in self.judges if not judge.excluded)

    def get(self, name: str) -> JudgeInfo | None:
        """Returns a judge by name, even if excluded, or None if the judge is not listed."""
        return next((judge for judge in self.judges if judge.name == name), None)

    def find_proof_of_work(self, public_key: str) -> int:
        """Computes the proof that `judges.admit` needs: 2**work_bits hashes on average."""
        check_public_key(public_key, of="the judge")
        challenge = _challenge(self, public_key)
        return next(proof for proof in count() if is_proof(challenge, self.work_bits, proof))

    def encode(self) -> bytes:
        """Serializes the list as JSON."""
        return canonical_json(self.to_json())

    @classmethod
    def decode(cls, data: bytes, operator_public_key: str | None = None) -> JudgeList:
        """Reads a list and checks its signature.

        Args:
            data: The encoded list.
            operator_public_key: The key that must have signed the list. If it is omitted, you trust
                the source of `data`, because anybody can sign a list with a key of their own.

        Raises:
            InvalidInput: The list is not valid (`invalid-judge-list`).
        """
        if operator_public_key is not None:
            check_public_key(operator_public_key, of="the operator")
        try:
            judge_list = cls(**_list_fields(read_document(data)))
            check_signature(judge_list, operator_public_key)
        except ValueError as error:
            if is_error(error, "invalid-judge-list", InvalidSetting):
                raise
            raise invalid_list(
                f"The list of judges cannot be read: {str(error).rstrip('.')}. "
                "Get it again from your operator."
            ) from error
        return judge_list


def check_follows(judge_list: JudgeList, known: JudgeList) -> None:
    """Raises InvalidInput unless `judge_list` is the list `known`, or a later version of it."""
    if (judge_list.namespace, judge_list.group) != (known.namespace, known.group):
        problem = f"does not belong to the group {known.group!r} in {known.namespace!r}"
    elif judge_list.operator_public_key != known.operator_public_key:
        problem = "is signed by another operator"
    elif judge_list.version < known.version:
        problem = f"is older than version {known.version}"
    elif judge_list.version == known.version and judge_list.digest != known.digest:
        problem = "differs from another list with that version"
    else:
        return
    raise invalid_list(
        f"Version {judge_list.version} of the list of judges {problem}. "
        "Get the latest list from its operator."
    )


def check_signature(judge_list: JudgeList, operator_public_key: str | None = None) -> None:
    """Raises InvalidInput unless the list is signed by this key (by default, the list's own)."""
    if operator_public_key not in (None, judge_list.operator_public_key):
        problem = f"is signed by another operator, {judge_list.operator_public_key}"
    elif not is_signed_by(
        judge_list.operator_public_key, judge_list.statement, bytes.fromhex(judge_list.signature)
    ):
        problem = "was changed after it was signed"
    else:
        return
    raise invalid_list(f"The list of judges {problem}. Get it again from your operator.")


def check_operator(judge_list: JudgeList, operator: SigningKey) -> None:
    """Raises InvalidInput (invalid-signing-key) unless this key may change the list."""
    if operator.public_key != judge_list.operator_public_key:
        raise invalid_key(
            f"Only the operator {judge_list.operator_public_key} changes this list. Give the key "
            "that created it."
        )


def new_judge_list(
    operator: SigningKey,
    *,
    namespace: str,
    group: str = "default",
    faults: int = 1,
    work_bits: int = 0,
    judges: Iterable[JudgeInfo] = (),
) -> JudgeList:
    """Creates and signs version 1 of a list. Decisions need at least 3 * faults + 1 judges."""
    first = JudgeList(namespace, group, 1, faults, work_bits, tuple(judges), operator.public_key)
    return replace(first, signature=operator.sign(first.statement).hex())


def admit_judge(
    judge_list: JudgeList,
    judge: JudgeInfo,
    operator: SigningKey,
    *,
    proof_of_work: int | None = None,
) -> JudgeList:
    """Returns the list with the judge added, or unchanged if the judge is already listed.

    Raises:
        InvalidInput: The name, key or owner is taken (`invalid-judge-list`).
        InvalidOption: The required proof of work is missing or invalid.
    """
    known = judge_list.get(judge.name)
    if known and known == replace(judge, since_version=known.since_version):
        return judge_list
    challenge = _challenge(judge_list, judge.public_key)
    if judge_list.work_bits and not is_proof(challenge, judge_list.work_bits, proof_of_work):
        raise InvalidOption(
            f"The judge {judge.name!r} has no valid proof of work. Its owner finds one with "
            f"`JudgeList.find_proof_of_work`, in about {2**judge_list.work_bits:,} hashes."
        )
    return _next_version(
        judge_list,
        [*judge_list.judges, replace(judge, since_version=judge_list.version + 1)],
        operator,
    )


def exclude_judge(judge_list: JudgeList, evidence: Evidence, operator: SigningKey) -> JudgeList:
    """Returns the list with the accused judge excluded. Excluding a judge again has no effect.

    Raises:
        InvalidInput: The evidence is not valid, or older than the judge's admission
            (`invalid-evidence`).
        Refused: Too few judges would be left (`too-few-judges`).
    """
    evidence.verify(judge_list)
    judge = _require(judge_list, evidence.judge)
    if judge.excluded:
        return judge_list
    if not judge.since_version <= evidence.list_version <= judge_list.version:
        raise InvalidInput(
            f"The evidence against {judge.name!r} is from version {evidence.list_version} of "
            f"the list. Only evidence since its last admission counts: versions "
            f"{judge.since_version} to {judge_list.version}.",
            code="invalid-evidence",
        )
    _check_enough_without(judge_list, judge)
    return _replacing(judge_list, replace(judge, excluded=True), operator)


def readmit_judge(judge_list: JudgeList, name: str, operator: SigningKey) -> JudgeList:
    """Returns the list with an exclusion reversed.

    Raises:
        NotFound: There is no such judge (`judge-not-found`).
    """
    judge = _require(judge_list, name)
    if not judge.excluded:
        return judge_list
    readmitted = replace(judge, excluded=False, since_version=judge_list.version + 1)
    return _replacing(judge_list, readmitted, operator)


def remove_judge(judge_list: JudgeList, name: str, operator: SigningKey) -> JudgeList:
    """Returns the list without the named judge.

    Raises:
        NotFound: There is no such judge (`judge-not-found`).
        Refused: Too few judges would be left (`too-few-judges`).
    """
    judge = _require(judge_list, name)
    # A judge may not be removed if too few would remain. Skip that check while the list is still
    # being filled, since it has too few judges anyway.
    is_complete = len(judge_list.active) > 3 * judge_list.faults
    if is_complete and not judge.excluded:
        _check_enough_without(judge_list, judge)
    return _next_version(
        judge_list, [other for other in judge_list.judges if other is not judge], operator
    )


def replace_judge_key(
    judge_list: JudgeList, name: str, public_key: str, operator: SigningKey
) -> JudgeList:
    """Returns the list with a judge's new key. An excluded judge stays excluded.

    Raises:
        NotFound: There is no such judge (`judge-not-found`).
    """
    judge = _require(judge_list, name)
    if judge.public_key == public_key:
        return judge_list
    return _replacing(judge_list, replace(judge, public_key=public_key), operator)


def _challenge(judge_list: JudgeList, public_key: str) -> bytes:
    parts = [
        "coordq admission 1",
        judge_list.operator_public_key,
        judge_list.namespace,
        judge_list.group,
        public_key,
    ]
    return sha256(canonical_json(parts)).digest()


def _require(judge_list: JudgeList, name: str) -> JudgeInfo:
    judge = judge_list.get(name)
    if judge is None:
        raise NotFound(
            f"The group {judge_list.group!r} has no judge {name!r:.110}. See `coordq judges list`.",
            code="judge-not-found",
            name=name,
        )
    return judge


def _check_enough_without(judge_list: JudgeList, judge: JudgeInfo) -> None:
    left = len(judge_list.active) - 1
    needed = 3 * judge_list.faults + 1
    if left < needed:
        raise Refused(
            f"Without {judge.name!r} the group {judge_list.group!r} would have {left} judges, and "
            f"it needs {needed}. Admit another judge first.",
            code="too-few-judges",
        )


def _replacing(judge_list: JudgeList, judge: JudgeInfo, operator: SigningKey) -> JudgeList:
    judges = [judge if other.name == judge.name else other for other in judge_list.judges]
    return _next_version(judge_list, judges, operator)


def _next_version(
    judge_list: JudgeList, judges: list[JudgeInfo], operator: SigningKey
) -> JudgeList:
    check_operator(judge_list, operator)
    changed = replace(judge_list, version=judge_list.version + 1, judges=tuple(judges))
    return replace(changed, signature=operator.sign(changed.statement).hex())


def _list_fields(document: Any) -> dict[str, Any]:
    texts = dict.fromkeys(("namespace", "group", "operator_public_key", "signature"), str)
    fields = exact_fields(document, **texts, version=int, faults=int, work_bits=int, judges=list)
    texts = dict.fromkeys(("name", "public_key", "owner", "role", "model"), str)
    judges = (
        JudgeInfo(**exact_fields(judge, **texts, excluded=bool, since_version=int))
        # Parse at most one judge more than the limit. That bounds the work, and an oversized list
        # still fails the size check.
        for judge in fields["judges"][: LISTED_MAX + 1]
    )
    return fields | {"judges": tuple(judges)}


def is_proof(challenge: bytes, bits: int, proof: object) -> bool:
    """Whether the hash of the challenge and the number `proof` starts with `bits` zero bits."""
    if not is_whole(proof, 0, 2**64 - 1):
        return False
    digest = sha256(challenge + proof.to_bytes(8)).digest()
    leading_bits = int.from_bytes(digest) >> (256 - bits)
    return leading_bits == 0


def invalid_list(message: str) -> InvalidInput:
    """Returns the error for a list of judges that cannot be used."""
    return InvalidInput(message, code="invalid-judge-list")
