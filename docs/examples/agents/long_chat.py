import sqlite3
from contextlib import closing

import coordq

agent = coordq.Agent("assistant")
IDLE_TIME = "1s"  # about "30m" in a real chat
TURNS_PER_ROUND = 2  # about 50


def query(sql: str, *values: object) -> list[tuple[str]]:
    # SQLite stands in for a database that all workers share.
    with closing(sqlite3.connect("chats.db")) as database, database:
        return database.execute(sql, values).fetchall()  # coordq: replay-safe


def ask_model(chat_id: int, message: str) -> str:
    history = query("SELECT turn FROM turns WHERE chat = ? ORDER BY rowid", chat_id)
    return f"{message}: I know {len(history)} earlier turns"


def save(ctx: coordq.Context, chat_id: int, turn: str) -> None:
    query("INSERT OR IGNORE INTO turns VALUES (?, ?, ?)", ctx.idempotency_key, chat_id, turn)


@agent.task(unique="chat:{chat_id}")
async def chat(ctx: coordq.Context, chat_id: int) -> None:
    for _ in range(TURNS_PER_ROUND):
        first = await ctx.wait_first(signals="message", timeout=IDLE_TIME)
        if first.kind == "timeout":
            return
        turn = await ctx.step("answer", ask_model, chat_id, first.value)
        await ctx.step("save", save, ctx, chat_id, turn)
        await ctx.emit(turn)
    await ctx.continue_as_new({"chat_id": chat_id})


if __name__ == "__main__":
    query("CREATE TABLE IF NOT EXISTS turns (key TEXT UNIQUE, chat INTEGER, turn TEXT)")
    tasks = coordq.get_client().tasks
    cursors: dict[str, str] = {}
    for text in ("one", "two", "three", "four", "five"):
        handle = tasks.signal_with_start(chat.item(7), "message", text)
        for item in handle.stream(after=cursors.get(handle.id)):
            cursors[handle.id] = item.cursor
            if item.kind == "chunk":
                print(item.chunk)
                break
        if text == "three":
            handle.result(timeout=60)
            print("(the idle chat has ended)")
