import coordq

agent = coordq.Agent("shop")


def send_mail(text: str) -> None:
    raise ConnectionError("a test has no mail server")


@agent.task
def confirm(order: int) -> None:
    send_mail(f"order {order} is confirmed")


@agent.task
def ask_for_review(ctx: coordq.SyncContext, order: int) -> str:
    ctx.log(f"asking about order {order}")
    return f"how was order {order}?"


def place_order(order: int) -> None:
    confirm.delay(order)
    ask_for_review.options(delay="7d").delay(order)
