"""Things that a new operator does with the page alone, in at most four clicks each."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coordq import ConsumerGroup
from dashboard import sample
from tests.interfaces.dashboard.browsing import Tab, expect
from tests.interfaces.dashboard.conftest import Shop
from tests.waiting import wait_until

pytestmark = pytest.mark.long

CLICKS_MAX = 4


@pytest.fixture
def operator(shop_tab: Tab) -> Iterator[Tab]:
    """A tab on the overview, in which the browser counts the clicks."""
    shop_tab.page.add_init_script(
        "addEventListener('click', () => sessionStorage.clicks = +(sessionStorage.clicks ?? 0) + 1)"
    )
    shop_tab.open("/")
    yield shop_tab
    assert 0 < shop_tab.page.evaluate("+sessionStorage.clicks") <= CLICKS_MAX


def test_finding_why_a_task_is_stuck(operator: Tab) -> None:
    """No worker takes tasks from the queue `images`."""
    operator.follow(operator.page.locator(".totals").get_by_role("link", name="Ready"))
    operator.follow(operator.link("resize_image"))

    expect(operator.page.locator("#why")).to_contain_text("worker")
    expect(operator.page.locator("#why")).to_contain_text("images")


def test_finding_the_most_expensive_step_of_a_run(operator: Tab) -> None:
    """The timeline names it, so nobody has to compare numbers."""
    operator.follow(operator.page.locator(".totals").get_by_role("link", name="Suspended"))
    operator.follow(operator.link("write_report"))

    expect(operator.content).to_contain_text("Most expensive: draft with 11,200 units")


def test_approving_a_proposal(shop: Shop, operator: Tab) -> None:
    """The task then continues on its worker."""
    operator.follow(operator.link("Review the proposals"))
    expect(operator.content).to_contain_text("The parcel arrived damaged.")
    operator.button("Approve refund").click()

    wait_until(lambda: shop.client.tasks.get(shop.ids["refund"]).state == "succeeded")


def test_requeueing_the_dead_letters_of_one_error(shop: Shop, operator: Tab) -> None:
    """The error's message has another order number in each of them."""
    shop.client.queues.pause("payments")  # or they would fail again
    others = shop.client.dead_letters.count() - sample.GATEWAY_ERRORS

    operator.follow(operator.link("Review the errors"))
    operator.button("Requeue ConnectionError").click()
    operator.button("Requeue 300 dead letters").click()

    expect(operator.toast).to_contain_text("Requeued 300 dead letters.")
    assert shop.client.queues.get("payments").ready == sample.GATEWAY_ERRORS
    assert shop.client.dead_letters.count() == others


def test_finding_the_consumer_that_holds_up_a_topic(shop: Shop, operator: Tab) -> None:
    """Another group has the larger lag, but in another topic."""
    bus = shop.client.bus
    bus.add_group(ConsumerGroup("billing", ("orders.*",)))
    bus.add_group(ConsumerGroup("analytics", ("orders.*", "clicks.*")))
    bus.set_channel_capacity("orders.created", max_entries=50, max_bytes=2**20)
    bus.publish_many([("orders.created", number) for number in range(50)])
    with bus.subscribe(group="analytics") as inbox:
        for _ in range(50):
            inbox.ack_many(inbox.receive_many(1))
    bus.publish_many([("clicks.home", number) for number in range(200)])

    line = operator.page.locator(".attention li").filter(has_text="the topic orders.created")
    expect(line).to_contain_text("the group 'billing' is 50 messages behind")
    operator.follow(line.get_by_role("link", name="See who is behind"))

    expect(operator.rows("Topics and mailboxes")).to_contain_text(["billing"])
    cells = operator.rows("Consumer groups").first.get_by_role("cell")
    expect(cells).to_contain_text(["billing", "orders.*", "50", "s", "0"])
    operator.check_all_looks()
