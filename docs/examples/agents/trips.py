import asyncio

import coordq
from coordq.errors import TaskCancelled, TaskFailed

agent = coordq.Agent("trips")


class SoldOut(Exception):
    pass


async def book(ctx: coordq.Context, what: str) -> str:
    if what == "flight to Atlantis":
        raise SoldOut(what)
    ctx.log(f"booked the {what}")  # send ctx.idempotency_key to a real service
    return what


async def release(ctx: coordq.Context, booking: str) -> None:
    ctx.log(f"released the {booking}")


@agent.task(no_retry_on=(SoldOut,))
async def book_trip(ctx: coordq.Context, city: str) -> list[str]:
    bookings = []
    try:
        bookings.append(await ctx.step("hotel", book, ctx, f"hotel in {city}"))
        bookings.append(await ctx.step("flight", book, ctx, f"flight to {city}"))
        await ctx.wait_approval("pay", proposal=bookings)
    except Exception, asyncio.CancelledError:
        for booking in reversed(bookings):
            await ctx.step("release", release, ctx, booking)
        raise
    return bookings


if __name__ == "__main__":
    with coordq.connect() as client:
        sold_out = book_trip.enqueue(client, "Atlantis")
        unwanted = book_trip.enqueue(client, "Rome")
        next(task for task in unwanted.follow(timeout=60) if task.state == "suspended")
        unwanted.cancel()
        for handle in (sold_out, unwanted):
            try:
                handle.result(timeout=60)
            except TaskFailed, TaskCancelled:
                print(handle.describe().state, *client.tasks.logs(handle.id), sep="\n  ")
