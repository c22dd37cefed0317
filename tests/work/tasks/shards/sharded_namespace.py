"""A namespace of four shards, on which a test does each step of a worker by itself."""

from __future__ import annotations

from typing import Any

from coordq import Client
from coordq.base.ids import shard_of
from coordq.work.tasks.audit._sync.api import Audit
from coordq.work.tasks.calls.claim import Claim
from coordq.work.tasks.shards._sync.api import flush_outbox
from coordq.work.tasks.shards.calls import claim_permitted, grant_permits, read_shards
from tests.work.shard_client import ShardClient, claim_request

SHARDS = 4


class ShardedNamespace:
    """Messages between the shards stay where they are until `deliver`."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.shards = [ShardClient(client.engine, shard) for shard in range(SHARDS)]

    def __getitem__(self, where: int | str) -> ShardClient:
        """A shard, by its number or by one of its tasks."""
        return self.shards[where if isinstance(where, int) else shard_of(where)]

    def deliver(self) -> None:
        """Pass on all entries, also those that they cause."""
        while pairs := [
            (shard.shard, target)
            for shard in self.shards
            for target in read_shards(shard.execute("SMEMBERS", shard.key("outboxes")), SHARDS)
        ]:
            for pair in pairs:
                flush_outbox(self.client.engine, *pair)

    def claim(self, shard: int, want: int = 100) -> list[Claim]:
        """Claim on one shard, with permits."""
        first = self[shard].claim(want)
        if not first.permit_requests:
            return list(first.claims)
        decisions = self[0].run(grant_permits(first.permit_requests))
        second = self[shard].run(claim_permitted(shard, claim_request(), decisions))
        return [*first.claims, *second.claims]

    def claim_all(self) -> list[Claim]:
        """Deliver, and claim on each shard."""
        self.deliver()
        return [claim for shard in range(SHARDS) for claim in self.claim(shard)]

    def finish(self, claim: Claim, *how: Any) -> str:
        """Commit an outcome, by default a success."""
        return self[claim.id].finish_one(claim, *how)

    def state(self, task_id: str) -> str:
        """The state of a task once all entries have arrived."""
        self.deliver()
        return self[task_id].state(task_id)

    def keys(self, *prefixes: str) -> list[str]:
        """The keys of all shards that begin so, without their roots."""
        names = (key.removeprefix(one.root) for one in self.shards for key in one.keys_of_shard())
        return [name for name in names if name.startswith(prefixes)]

    def skip_time(self) -> None:
        """Let requests, invitations and the pauses between checks be over."""
        for shard in self.shards:
            short_lived = self.keys("permit-request:", "limit-invited:", "limit-refused:")
            shard.execute("UNLINK", shard.key("-"), *map(shard.key, short_lived))
            for key in map(shard.key, ("limit-waiting:~asking", "due")):
                for member in shard.execute("ZRANGE", key, 0, -1):
                    shard.execute("ZADD", key, 1, member)
            shard.promote()

    def audit(self) -> None:
        """Assert that `coordq queue audit` finds nothing."""
        for shard in range(SHARDS):
            report = Audit(self.client.engine, shard, dry_run=True).run()
            assert not report.findings, report.findings
