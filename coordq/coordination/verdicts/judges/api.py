"""`client.judges`: the signed list of judges, in the consensus store or in a file."""

# This module has a sync twin: run scripts/generate after a change.

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from coordq.base import settings
from coordq.base.names import check_name
from coordq.coordination.verdicts.judges.files import (
    change_judge_list,
    create_key,
    read_judge_list,
    read_key,
)
from coordq.coordination.verdicts.protocol.encoding import canonical_json
from coordq.coordination.verdicts.protocol.evidence import Evidence
from coordq.coordination.verdicts.protocol.judge_list import (
    JudgeInfo,
    JudgeList,
    admit_judge,
    check_follows,
    check_operator,
    check_signature,
    exclude_judge,
    invalid_list,
    new_judge_list,
    readmit_judge,
    remove_judge,
    replace_judge_key,
)
from coordq.coordination.verdicts.protocol.signing_key import SigningKey, check_public_key
from coordq.engine.async_concurrency import run_in_thread
from coordq.errors import Conflict, InvalidInput, InvalidSetting, NotFound, is_error

if TYPE_CHECKING:
    from coordq.client import AsyncClient
    from coordq.coordination.consensus.api import AsyncConsensusAPI


class AsyncJudgesAPI:
    """Reads and changes the list of judges. It never uses the queue's Redis.

    The methods share three arguments. `key` is the file with the operator's private key; any other
    key raises InvalidInput. `group` names the list, since each group has its own. `file` is where
    the list is kept: by default COORDQ_JUDGES_FILE, or etcd if that is not set.

    A change returns the committed list. All changes except `remove` are idempotent.
    """

    def __init__(self, consensus: AsyncConsensusAPI, namespace: str) -> None:
        self._registry = consensus._internal  # noqa: SLF001
        self._namespace = namespace
        self._latest: dict[tuple[str, str], JudgeList] = {}

    @classmethod
    def _for_client(cls, client: AsyncClient) -> Self:
        """Builds this API as an attribute of a client."""
        return cls(client.consensus, client.namespace)

    async def create_key(self, path: str | Path) -> str:
        """Writes a private key to a new file of mode 0600, and returns its public key."""
        return (await run_in_thread(lambda: create_key(path))).public_key

    async def list(
        self,
        group: str = "default",
        *,
        file: str | Path | None = None,
        operator_public_key: str | None = None,
        stale: bool = False,
    ) -> JudgeList:
        """Returns the latest list.

        Args:
            group: Each group has its own list. Defaults to "default".
            file: The list's file. By default, COORDQ_JUDGES_FILE, or etcd if that is not set.
            operator_public_key: The key that must have signed the list. By default,
                COORDQ_OPERATOR_PUBLIC_KEY. The key is optional for a list in a file. It is required
                for a list in etcd, because any worker can write there. Without the key, the call
                then raises InvalidSetting, unless this client has checked or changed the list
                before.
            stale: Accept an answer from one etcd member, and return the newest list seen so far.

        Raises:
            NotFound: There is no list (`judge-not-found`).
            InvalidInput: The list is forged, or older than one that this client has seen
                (`invalid-judge-list`).
        """
        path = _path(file)
        register = _register(group)
        # The stored list is rejected as a rollback if it is older than the cached list. Get the
        # cached list first, because a concurrent call may cache a newer list while we read the
        # store. That would cause a false alarm.
        known = self._latest.get((path, group))
        if path:
            stored: JudgeList | None = await run_in_thread(lambda: read_judge_list(path))
        else:
            with _needing_etcd():
                stored = _decode((await self._registry.get(register, stale=stale)).value)
            if stale and known and (stored is None or stored.version < known.version):
                stored = known
            knows_operator = known or operator_public_key or settings.get("OPERATOR_PUBLIC_KEY")
            if stored and not knows_operator:
                raise InvalidSetting(
                    "Anyone who can write to the consensus store could forge a list of judges. Set "
                    "COORDQ_OPERATOR_PUBLIC_KEY to what `coordq judges key operator.key --show` "
                    "prints for the operator."
                )
        return self._remember(path, self._check(stored, group, known, operator_public_key))

    async def create(
        self,
        *,
        key: str | Path,
        faults: int = 1,
        work_bits: int = 0,
        group: str = "default",
        file: str | Path | None = None,
    ) -> JudgeList:
        """Creates an empty list of judges.

        Args:
            faults: How many judges of the whole list may lie, 1 to 21. The list needs 3 * faults +
                1 judges. Defaults to 1.
            work_bits: Admission costs an applicant 2**work_bits hashes on average, 0 (off) to 40.

        Raises:
            Conflict: A list already exists with a different key, `faults` or `work_bits`.
        """
        operator = await run_in_thread(lambda: read_key(key))
        new = new_judge_list(
            operator, namespace=self._namespace, group=group, faults=faults, work_bits=work_bits
        )

        def keep_or_create(stored: JudgeList | None) -> JudgeList:
            for name in ("operator_public_key", "faults", "work_bits"):
                if stored and getattr(stored, name) != getattr(new, name):
                    raise Conflict(
                        f"There is a list of judges already, with {name}={getattr(stored, name)}. "
                        "Create another group."
                    )
            return self._check(stored or new, group, None)

        return await self._commit(_path(file), group, keep_or_create)

    async def admit(
        self,
        name: str,
        public_key: str,
        *,
        owner: str,
        key: str | Path,
        role: str = "",
        model: str = "",
        proof_of_work: int | None = None,
        group: str = "default",
        file: str | Path | None = None,
    ) -> JudgeList:
        """Adds a judge.

        Args:
            public_key: The 64 hexadecimal digits that `create_key` returned to the judge's owner.
            owner: The person or organization that controls that key.
            role: Shown with each verdict, which warns if all its judges have the same role.
            model: Shown and compared like `role`.
            proof_of_work: From `JudgeList.find_proof_of_work`, if the list has `work_bits`.

        Raises:
            InvalidInput: The name, public key or owner is taken (`invalid-judge-list`).
        """
        judge = JudgeInfo(name, public_key, owner, role, model)
        return await self._change(
            key,
            group,
            file,
            lambda old, operator: admit_judge(old, judge, operator, proof_of_work=proof_of_work),
        )

    async def exclude(
        self,
        evidence: Evidence,
        *,
        key: str | Path,
        group: str = "default",
        file: str | Path | None = None,
    ) -> JudgeList:
        """Excludes a judge, given evidence that it signed two contradictory votes.

        Raises:
            InvalidInput: The evidence is not valid (`invalid-evidence`).
            Refused: Too few judges would be left (`too-few-judges`).
        """
        if not isinstance(evidence, Evidence):
            raise InvalidInput(
                f"{evidence!r:.60} is not Evidence. Without any, use `remove`.",
                code="invalid-evidence",
            )
        return await self._change(
            key, group, file, lambda old, operator: exclude_judge(old, evidence, operator)
        )

    async def readmit(
        self, name: str, *, key: str | Path, group: str = "default", file: str | Path | None = None
    ) -> JudgeList:
        """Reverses an exclusion; earlier evidence no longer counts.

        Raises:
            NotFound: There is no such judge (`judge-not-found`).
        """
        return await self._change(
            key, group, file, lambda old, operator: readmit_judge(old, name, operator)
        )

    async def remove(
        self, name: str, *, key: str | Path, group: str = "default", file: str | Path | None = None
    ) -> JudgeList:
        """Removes a judge from the list.

        Raises:
            NotFound: There is no such judge (`judge-not-found`).
            Refused: Too few judges would be left (`too-few-judges`).
        """
        return await self._change(
            key, group, file, lambda old, operator: remove_judge(old, name, operator)
        )

    async def replace_key(
        self,
        name: str,
        public_key: str,
        *,
        key: str | Path,
        group: str = "default",
        file: str | Path | None = None,
    ) -> JudgeList:
        """Gives a judge a new public key, after it has lost its key or its journal.

        Raises:
            NotFound: There is no such judge (`judge-not-found`).
        """
        return await self._change(
            key,
            group,
            file,
            lambda old, operator: replace_judge_key(old, name, public_key, operator),
        )

    async def _change(
        self,
        key: str | Path,
        group: str,
        file: str | Path | None,
        change: Callable[[JudgeList, SigningKey], JudgeList],
    ) -> JudgeList:
        """Calls `change` with the verified list and the operator's key, and stores the result."""
        path = _path(file)
        operator = await run_in_thread(lambda: read_key(key))
        known = self._latest.get((path, check_name("group", group)))

        def change_as_operator(stored: JudgeList | None) -> JudgeList:
            old = self._check(stored, group, known)
            # Verify that the stored judge list belongs to this operator, even if `change` leaves
            # the list as it is. The client trusts the returned list from now on, so a forged list
            # must not get through.
            check_operator(old, operator)
            return change(old, operator)

        return await self._commit(path, group, change_as_operator)

    async def _commit(
        self, path: str, group: str, change: Callable[[JudgeList | None], JudgeList]
    ) -> JudgeList:
        """Changes the list atomically: in the file `path`, or in etcd if `path` is empty."""
        if path:
            changed = await run_in_thread(lambda: change_judge_list(path, change))
            return self._remember(path, changed)
        with _needing_etcd():
            entry = await self._registry.update(
                _register(group), lambda stored: change(_decode(stored)).to_json()
            )
        return self._remember(path, JudgeList.decode(canonical_json(entry.value)))

    def _check(
        self,
        stored: JudgeList | None,
        group: str,
        known: JudgeList | None,
        operator_public_key: str | None = None,
    ) -> JudgeList:
        """Validates and returns a judge list.

        Raises if the list is missing or forged, is older than a list seen before, or belongs to
        another group.
        """
        if stored is None:
            raise NotFound(
                f"The group {group!r} has no list of judges. `coordq judges create` makes one.",
                code="judge-not-found",
            )
        if (stored.namespace, stored.group) != (self._namespace, group):
            raise invalid_list(
                f"The list of judges is for the group {stored.group!r} in {stored.namespace!r}, "
                f"not for {group!r} in {self._namespace!r}. Name its group and namespace."
            )
        if operator_public_key is None:
            operator_public_key = settings.get("OPERATOR_PUBLIC_KEY")
        if operator_public_key is not None:
            check_public_key(operator_public_key, of="the operator")
            check_signature(stored, operator_public_key)
        if known:
            check_follows(stored, known)
        return stored

    def _remember(self, path: str, judge_list: JudgeList) -> JudgeList:
        """Caches the newest list seen, so that `_check` can detect a rollback.

        Returns `judge_list`.
        """
        newest = self._latest.get((path, judge_list.group))
        if newest is None or newest.version <= judge_list.version:
            self._latest[path, judge_list.group] = judge_list
        return judge_list


def _path(file: str | Path | None) -> str:
    return str(file or settings.get("JUDGES_FILE") or "")


def _register(group: str) -> str:
    return f"judges/{check_name('group', group)}"


def _decode(stored: Any) -> JudgeList | None:
    return None if stored is None else JudgeList.decode(canonical_json(stored))


@contextmanager
def _needing_etcd() -> Iterator[None]:
    """Rewrites the "no consensus store" error to mention that a file works too."""
    try:
        yield
    except InvalidSetting as error:
        if not is_error(error, "no-consensus-store"):
            raise
        raise InvalidSetting(
            "The list of judges needs a file or etcd. "
            "Set COORDQ_JUDGES_FILE or COORDQ_CONSENSUS, for callers, judges and every worker.",
            code="no-consensus-store",
        ) from None
