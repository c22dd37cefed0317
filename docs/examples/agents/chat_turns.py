import sqlite3
from contextlib import closing

import coordq

agent = coordq.Agent("assistant")


def query(sql: str, *values: object) -> list[tuple[str]]:
    # SQLite stands in for a database that all workers share.
    with closing(sqlite3.connect("chats.db")) as database, database:
        return database.execute(sql, values).fetchall()  # coordq: replay-safe


@agent.task(limits=["chat:{tenant}:{chat_id}"], backoff=coordq.Backoff.fixed(0.2))
async def answer(ctx: coordq.Context, chat_id: int, message: str) -> str:
    def ask_model() -> str:
        history = query("SELECT turn FROM turns WHERE chat = ? ORDER BY rowid", chat_id)
        if message == "one" and ctx.attempt == 1:
            raise ConnectionError("the model is overloaded")
        return f"{message}: I know {len(history)} earlier turns"

    def save(turn: str) -> None:
        query("INSERT OR IGNORE INTO turns VALUES (?, ?, ?)", ctx.idempotency_key, chat_id, turn)

    turn = await ctx.step("answer", ask_model)
    await ctx.step("save", save, turn)
    return turn


if __name__ == "__main__":
    query("CREATE TABLE IF NOT EXISTS turns (key TEXT UNIQUE, chat INTEGER, turn TEXT)")
    coordq.get_client().limits.set("chat", ordered=True)
    handles = [answer.delay(7, message) for message in ("one", "two", "three")]
    for handle in handles:
        print(handle.result(timeout=60))
