"""After Redis has lost a turn, the next one gets its number. The two must not be confused."""

from __future__ import annotations

from functools import partial
from uuid import uuid4

import pytest

from coordq.engine import keys
from coordq.engine.codes import SETTLEMENT
from coordq.fleet.bus.calls.receive import ReceivedEntry, Settlement, ack_and_receive, settle_all
from tests.fleet.bus.api.mailbox_helpers import open_session, three_mailboxes

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("action", [SETTLEMENT.ACK, SETTLEMENT.NACK, SETTLEMENT.DEAD_LETTER])
def test_settling_a_lost_turn_leaves_its_successor_alone(
    redis_url: str, namespace: str, action: str
) -> None:
    """Not even the consumer and the attempt tell them apart."""
    with three_mailboxes(redis_url, namespace) as client:

        def receive(*settlements: Settlement) -> tuple[ReceivedEntry, ...]:
            call = ack_and_receive(
                0, "one", ["@bob"], limit=1, nonce=uuid4().hex, settlements=settlements
            )
            return client.engine.run(call).entries

        execute = partial(client.engine.execute, 0)
        pattern = f"{keys.root(namespace, 0)}bus:*"
        ada = open_session(client)["ada"]
        replica = {key: execute("DUMP", key) for key in execute("KEYS", pattern)}
        ada.say("lost")
        (lost,) = receive()
        execute("DEL", *execute("KEYS", pattern))
        for key, value in replica.items():
            execute("RESTORE", key, 0, value)
        ada.say("kept")
        ada.say("next")
        (kept,) = receive()
        assert kept.entry_id == lost.entry_id

        assert receive(*settle_all(action, [lost])) == ()

        (following,) = receive(*settle_all(SETTLEMENT.ACK, [lost, kept]))
        assert following.message().body == "next"
