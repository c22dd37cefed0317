"""Adds, replaces and removes voters of a `quorum://` store while clients go on writing.

1. A new voter gets an id and every committed register. It does not vote yet.
2. The present majority decides the joint configuration, by a compare-and-set on one register. Of
   two operators one wins; the other finishes that change, and then plans its own again.
3. All registers are listed in the joint configuration. This fences: a voter that has answered
   refuses the old configuration, so that one can commit no register that the list lacks.
4. Each register is written again, to a majority of the old voters and one of the new.
5. The voters get the final configuration; clients learn it from them.

Only the voters keep state, so any later change finishes one that was interrupted.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from coordq.clock import monotonic
from coordq.consensus.register import WRITE_ID_BYTES, RegisterWrite
from coordq.consensus.voter_configuration import Voter, VoterConfiguration
from coordq.engine.call import Argument
from coordq.engine.consensus import voter_keys
from coordq.engine.consensus.proposer import Proposer
from coordq.engine.consensus.voter_group import VoterGroup
from coordq.engine.consensus.voter_round import WrongVoterIdentity
from coordq.errors import NoMajority, NotFound, OutcomeUnknown, Refused, UnrecognizedData

COPIES_AT_ONCE: Final = 16
REPORT_EVERY_S: Final = 10.0
_log = logging.getLogger("coordq.consensus")
Plan = Callable[[VoterConfiguration], Awaitable[Sequence[Voter]]]
"""Returns the voters that the store should have."""


class VoterChange:
    """One change of the voters, which is given up after `timeout_s` without progress."""

    def __init__(self, group: VoterGroup, proposer: Proposer, timeout_s: float) -> None:
        self._group = group
        self._proposer = proposer
        self._timeout_s = timeout_s
        self._deadline = monotonic() + timeout_s
        self._former_addresses = set(group.url.addresses)
        """An earlier call may have removed these, so naming one is no mistake."""

    async def add(self, address: str) -> None:
        async def plan(current: VoterConfiguration) -> Sequence[Voter]:
            new = await self._new_voter(current, address)
            return current.voters if new in current.voters else (*current.voters, new)

        await self._run(plan)

    async def replace(self, old_address: str, new_address: str) -> None:
        async def plan(current: VoterConfiguration) -> Sequence[Voter]:
            old = await self._find(current, old_address)
            new = await self._new_voter(current, new_address, replaces=old)
            if old is None and new not in current.voters:
                raise _not_a_voter(old_address, current)
            if old not in {None, new} and new in current.voters:
                raise Refused(f"{new_address} is a voter already. Name an empty server.")
            return [new if voter == old else voter for voter in current.voters]

        await self._run(plan)

    async def remove(self, addresses: Sequence[str]) -> None:
        async def plan(current: VoterConfiguration) -> Sequence[Voter]:
            removed = [await self._find(current, address) for address in addresses]
            return [voter for voter in current.voters if voter not in removed]

        await self._run(plan)

    async def _find(self, current: VoterConfiguration, address: str) -> Voter | None:
        """Returns the voter that has this address, or that answers at it. Raises NotFound."""
        for voter in current.voters:
            if voter.address == address:
                return voter
        replies = self._group.identify([address])
        await replies.wait(self._group.round_deadline(self._deadline))
        ids = {identity.id for identity in replies.results.values()}
        found = next((voter for voter in current.voters if voter.id in ids), None)
        if found is None and address not in self._former_addresses:
            raise _not_a_voter(address, current)
        self._former_addresses.add(address)
        return found

    async def _new_voter(
        self, current: VoterConfiguration, address: str, replaces: Voter | None = None
    ) -> Voter:
        identity = (await self._group.assign_ids([address], self._deadline))[address]
        if identity.configuration and identity.configuration.group != current.group:
            raise Refused(f"{address} is a voter of another store. Use an empty server.")
        for voter in current.voters:
            if voter.address == address and voter.id != identity.id and voter != replaces:
                raise Refused(
                    f"The voter {address} has lost its data. Add it again with "
                    f"`coordq consensus replace {address} {address}`."
                )
        return Voter(identity.id, address)

    async def _run(self, plan: Plan) -> None:
        while True:
            current = await self._finish_decided_change()
            voters = tuple(await plan(current))
            if voters == current.voters:
                return
            joint = current.begin_change(voters)
            present = {voter.id for voter in current.voters}
            staying = [voter for voter in voters if voter.id in present]
            for voter in set(voters) - set(current.voters):
                await self._catch_up(voter)
            # a change cannot be taken back, so the death of a new voter must not stop the store
            if failures := await self._missing_majority(joint, staying):
                raise Refused(
                    "After this change no majority of the voters would answer, not counting a new "
                    f"one ({failures}). Start those voters, or replace or remove them first."
                )
            earlier_changes = current.generation // 2
            write = RegisterWrite(
                joint.encoded, earlier_changes, secrets.token_bytes(WRITE_ID_BYTES)
            )
            try:
                result = await self._proposer.compare_and_set(
                    voter_keys.CHANGES, write, self._deadline
                )
            except OutcomeUnknown as error:
                raise OutcomeUnknown(
                    "The change of the voters may be decided. Keep the old and the new voters "
                    "running, and repeat it."
                ) from error
            if result.written:
                await self._finish(joint)
                return

    async def _finish_decided_change(self) -> VoterConfiguration:
        """Returns the present configuration, once no change is under way."""
        while True:
            decided = (await self._proposer.read(voter_keys.CHANGES, self._deadline)).value
            current = await self._group.configured(self._deadline)
            joint = VoterConfiguration.decode(decided) if decided else None
            if joint:
                self._former_addresses.update(voter.address for voter in joint.voters)
            if joint and joint.generation >= current.generation:
                if failures := await self._missing_majority(joint, joint.next_voters):
                    raise Refused(
                        "An earlier change is decided and must end first, but no majority of its "
                        f"voters answers ({failures}). Start them with their data, and try again."
                    )
                await self._finish(joint)
            elif not current.next_voters:
                return current

    async def _missing_majority(self, joint: VoterConfiguration, asked: Sequence[Voter]) -> str:
        """Returns who fails, unless those of `asked` that answer are a majority after a change."""
        group, final = self._group, joint.finish_change()
        while True:
            current = await group.configured(self._deadline)
            if current.generation >= joint.generation:
                return ""
            replies = group.send(current, "configure", read=bool, voters=asked)
            if await group.wait_for_quorum(final, replies, self._deadline):
                return ""
            with suppress(NoMajority):
                await group.recover(current, replies, self._deadline)
            if group.configuration is current and (
                monotonic() >= self._deadline
                or not final.is_quorum({*replies.results, *replies.pending})
            ):
                return replies.describe_failures()

    async def _finish(self, joint: VoterConfiguration) -> None:
        group, final = self._group, joint.finish_change()
        try:
            group.adopt(joint)
            await self._for_each_register(
                lambda name: self._proposer.rewrite(name, self._deadline), "the new majority"
            )
            group.adopt(final)
            await group.ask_quorum("configure", read=bool, deadline=self._deadline)
        except NoMajority as error:
            raise OutcomeUnknown(
                "The change of the voters is decided, but not finished. Keep the old and the new "
                f"voters running, and repeat it. {error}"
            ) from error
        # removed voters get it too, to redirect clients that know only them
        replies = group.send(final, "configure", read=bool, voters=joint.all_voters)
        await replies.wait(group.round_deadline(self._deadline))

    async def _catch_up(self, learner: Voter) -> None:
        try:
            await self._send_to_learner(learner, "configure")
            await self._for_each_register(partial(self._copy_to_learner, learner), learner.address)
        except NoMajority as error:
            raise NoMajority(
                f"{learner.address} did not catch up in time, and the voters are unchanged. "
                f"Repeat the change. {error}"
            ) from error

    async def _copy_to_learner(self, learner: Voter, name: bytes) -> None:
        register = await self._proposer.read(name, self._deadline)
        await self._send_to_learner(learner, "commit", name, register.version, register.encode())

    async def _send_to_learner(self, learner: Voter, script: str, *args: Argument) -> None:
        group = self._group
        while True:
            current = await group.configured(self._deadline)
            replies = group.send(current, script, *args, read=bool, voters=[learner])
            await replies.wait_unless_silent(self._deadline, partial(len, replies.results))
            if replies.results:
                return
            if replies.failed_with(WrongVoterIdentity):
                raise Refused(
                    f"{learner.address} lost its data or joined another store while it caught up. "
                    "Repeat the change with an empty server."
                )
            replies.raise_lasting_error()
            await group.recover(current, replies, self._deadline)

    async def _for_each_register(
        self, copy: Callable[[bytes], Awaitable[None]], target: str
    ) -> None:
        copied, report_at = 0, monotonic() + REPORT_EVERY_S
        async for page in self._proposer.list_names(b"", lambda: self._deadline):
            for start in range(0, len(page), COPIES_AT_ONCE):
                names = page[start : start + COPIES_AT_ONCE]
                errors = await asyncio.gather(*map(copy, names), return_exceptions=True)
                for name, error in zip(names, errors, strict=True):
                    if isinstance(error, UnrecognizedData):
                        raise UnrecognizedData(
                            f"The register {voter_keys.key_of(name)!r} is damaged on too many "
                            "voters to be copied. Delete the key "
                            f"{voter_keys.register(name).decode(errors='replace')!r} on all "
                            "voters, which loses its value, and repeat the change."
                        ) from error
                    if error:
                        raise error
                copied += len(names)
                self._deadline = monotonic() + self._timeout_s
            if monotonic() >= report_at:
                report_at = monotonic() + REPORT_EVERY_S
                _log.warning("Still copying registers to %s: %d so far.", target, copied)


def _not_a_voter(address: str, current: VoterConfiguration) -> NotFound:
    addresses = ", ".join(voter.address for voter in current.voters)
    return NotFound(f"{address} is not a voter. Name one of {addresses}.")
