"""A rehearsal reports each effect outside steps, does not repeat it, and ignores harmless calls."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from benchmarks.state.postgres_server import PostgresServer
from tests.testing.rehearsal.applications import rehearse_source

pytestmark = pytest.mark.long


def test_effects_of_the_standard_library_and_httpx(received: list[str]) -> None:
    """The handler is not replayed, so each effect happens once."""
    report = rehearse_source("""
        import httpx, sqlite3
        from concurrent.futures import ThreadPoolExecutor

        @agent.task
        def other():
            pass

        @agent.task
        async def main(ctx: coordq.Context):
            post("urllib")  # fault: posts to 127.0.0.1
            httpx.put(f"{SERVICE}/secret")  # fault: sends a PUT request to 127.0.0.1 outside
            async with httpx.AsyncClient() as client:
                await client.delete(f"{SERVICE}/async")  # fault: DELETE
                mutation = {"query": "mutation { close }"}
                await client.post(f"{SERVICE}/graphql", json=mutation)  # fault: posts
            with ThreadPoolExecutor() as pool:
                pool.submit(lambda: post("pool")).result()  # fault: posts
            with sqlite3.connect("shop.db") as database:
                database.execute("create table if not exists sales (n)")
                database.execute("-- a sale\\n insert into sales values (1)")  # fault: SQL INSERT
                database.execute("insert into sales values (?)", ["or replace"])  # fault: INSERT
            post("v1/research")  # fault: posts to
            subprocess.run("TOKEN=secret touch made", shell=True)  # fault: the command 'touch'
            os.system("ls > listing")  # fault: the command 'ls'
            await (await asyncio.create_subprocess_exec("touch", "x")).wait()  # fault: 'touch'
            with open("ledger.csv", "a") as ledger:  # fault: appends to ledger.csv
                ledger.write("sale")
            await ctx.checkpoint(1)
            return await ctx.step("answer", lambda: 42)
    """)

    paths = "POST /urllib", "PUT /secret", "DELETE /async", "POST /graphql", "POST /pool"
    assert received == [*paths, "POST /v1/research"]
    assert Path("ledger.csv").read_text() == "sale"
    assert (report.ok, report.result) == (False, 42)
    assert "secret" not in str(report)
    assert "The replay in a new process was not checked" in str(report)


def test_effects_of_other_http_clients(received: list[str]) -> None:
    """Each client is imported after the rehearsal has begun."""
    for package in ("aiohttp", "httplib2", "requests"):
        pytest.importorskip(package)

    rehearse_source("""
        @agent.task
        async def main(ctx: coordq.Context):
            import aiohttp, httplib2, requests
            requests.get(SERVICE)
            requests.post(SERVICE, json={})  # fault: posts to 127.0.0.1
            requests.post(f"{SERVICE}/graphql", json={"query": "{ me }"})
            requests.post(f"{SERVICE}/graphql", json={"query": "mutation { x }"})  # fault: posts
            httplib2.Http().request(SERVICE, "PATCH", "{}")  # fault: PATCH
            async with aiohttp.ClientSession(SERVICE) as session:
                (await session.get("/")).close()
                (await session.post("/")).close()  # fault: posts to
            await ctx.step("answer", lambda: 42)
    """)

    assert len(received) == 7


def test_effects_of_drivers_for_postgres(postgres: PostgresServer) -> None:
    """A statement is reported at the application's line, also below an ORM."""
    for package in ("asyncpg", "psycopg2", "sqlalchemy"):
        pytest.importorskip(package)

    report = rehearse_source(
        """
        import asyncpg, psycopg, psycopg2, sqlalchemy

        @agent.task
        async def main(ctx: coordq.Context, url: str):
            with psycopg.connect(url) as db:
                db.execute("create table if not exists rehearsed (n int primary key)")
                db.execute("delete from rehearsed")  # fault: SQL DELETE
                db.execute("insert into rehearsed values (1) on conflict do nothing")
                db.execute(psycopg.sql.SQL("update rehearsed set n = n + 1"))  # fault: SQL UPDATE
            async with await psycopg.AsyncConnection.connect(url) as db:
                await db.execute("insert into rehearsed values (3)")  # fault: SQL INSERT
            db = await asyncpg.connect(url)
            await db.fetch("select * from rehearsed")
            await db.fetchval("insert into rehearsed values (4) returning n")  # fault: SQL INSERT
            engine = sqlalchemy.create_engine(url.replace("postgres:", "postgresql+psycopg2:"))
            with engine.begin() as db:
                db.execute(sqlalchemy.text("select 1"))
                db.execute(sqlalchemy.text("insert into rehearsed values (5)"))  # fault: SQL INSERT
            psycopg2.connect(url).close()
            await ctx.step("answer", lambda: 42)
        """,
        args={"url": postgres.url},
    )

    (note,) = report.notes
    assert note.message.startswith("connects with psycopg2 outside a step")


def test_effects_of_orms_on_sqlite() -> None:
    """Each statement is reported once, although it passes through several watched layers."""
    for package in ("aiosqlite", "django", "sqlalchemy"):
        pytest.importorskip(package)

    report = rehearse_source("""
        import aiosqlite, django, sqlalchemy
        from django.conf import settings
        from django.db import connection
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "s.db"}
        settings.configure(DATABASES={"default": database})
        django.setup()

        async def insert():
            async with aiosqlite.connect("s.db") as db:
                await db.execute("insert into sales values (3)")  # fault: SQL INSERT

        @agent.task
        def main(ctx: coordq.SyncContext):
            connection.cursor().execute("create table sales (n)")
            connection.cursor().execute("insert into sales values (1)")  # fault: SQL INSERT
            with sqlalchemy.create_engine("sqlite:///s.db").begin() as db:
                db.execute(sqlalchemy.text("delete from sales"))  # fault: SQL DELETE
            asyncio.run(insert())
            ctx.step("answer", lambda: 42)
    """)

    assert len(report.faults) == 3


def test_an_effect_of_the_driver_for_mysql() -> None:
    """The statement is seen before it is sent, so this needs no server."""
    pytest.importorskip("pymysql")

    rehearse_source("""
        import contextlib, pymysql

        @agent.task
        def main(ctx: coordq.SyncContext):
            database = pymysql.connect(defer_connect=True)
            with contextlib.suppress(pymysql.InterfaceError):
                database.cursor().execute("replace into sales values (1)")
            with contextlib.suppress(pymysql.InterfaceError):
                database.cursor().execute("insert into sales values (1)")  # fault: SQL INSERT
            ctx.step("answer", lambda: 42)
    """)


def test_a_mail_is_an_effect() -> None:
    """The connection itself is not reported as one of an unknown protocol."""
    controller = pytest.importorskip("aiosmtpd.controller")
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]
    server = controller.Controller(object(), hostname="127.0.0.1", port=port)
    server.start()
    try:
        report = rehearse_source(
            """
            import smtplib

            @agent.task
            def main(ctx: coordq.SyncContext, port: int):
                with smtplib.SMTP("127.0.0.1", port) as mail:
                    mail.sendmail("a@example.com", "b@example.com", "Hello")  # fault: sends a mail
                ctx.step("answer", lambda: 42)
            """,
            args={"port": port},
        )
    finally:
        server.stop()

    assert report.notes == []


def test_right_code_has_no_finding(received: list[str]) -> None:
    """The steps are not repeated by the replay after the sleep, nor by the last one."""
    report = rehearse_source("""
        import httpx, sqlite3, tempfile, threading
        logging.basicConfig(filename="history.txt", level=logging.INFO)
        audit = logging.getLogger("audit")
        audit.addHandler(logging.FileHandler("audit.txt", delay=True))

        @agent.task
        def child():
            return 1

        @agent.task
        def main(ctx: coordq.SyncContext):
            audit.info("started")
            open("debug.log", "a").close()
            httpx.get(f"{SERVICE}/read")
            httpx.post(f"{SERVICE}/v1/search")
            post("oauth/token")
            post(
                "accepted"
            )  # coordq: replay-safe
            subprocess.run(["grep", "-cE", "one|two > three", "app.py"])
            subprocess.run("grep -cE 'one|two > three' app.py", shell=True)
            with sqlite3.connect("shop.db") as database:
                database.execute("create table if not exists seen (at primary key)")
                database.execute("insert or replace into seen values (?)", ["12:00+00:00"])
            subprocess.run("git --version && ls | wc -l", shell=True)
            with sqlite3.connect(":memory:") as scratch:
                scratch.execute("create table seen (n)")
                scratch.execute("insert into seen values (1)")
            with tempfile.TemporaryDirectory() as folder:
                open(f"{folder}/parts", "a").close()
            ctx.client.tasks.enqueue("child", unique="once")
            ctx.step("notify", post, "step")
            ctx.sleep(3600)
            with ctx.workspace() as folder:
                subprocess.run(["git", "init", "-q"], cwd=folder)
                open(folder / "notes", "a").close()
                return ctx.step("answer", lambda: 42)
    """)

    assert (report.ok, report.result, report.notes) == (True, 42, []), report
    assert received.count("POST /step") == 1
    assert received.count("GET /read") == 3


def test_a_last_effect_is_a_note_and_is_not_repeated(received: list[str]) -> None:
    """A step would not make it safer, since a crash can repeat a step too."""
    report = rehearse_source("""
        @agent.task
        def main(ctx: coordq.SyncContext):
            answer = ctx.step("answer", lambda: 42)
            post("done")
            return answer
    """)

    assert report.ok
    assert "only a crash at the very end" in report.notes[0].message
    assert "its result was not checked" in str(report)
    assert received == ["POST /done"]


@pytest.mark.parametrize("pause", ["ctx.sleep(60)", "raise ConnectionError"])
def test_it_stops_before_a_wait_or_retry_repeats_an_effect(received: list[str], pause: str) -> None:
    """The retry is due at once, so only the worker itself can hold it back."""
    report = rehearse_source(f"""
        @agent.task(backoff=coordq.Backoff(base=0.001))
        def main(ctx: coordq.SyncContext):
            post("once")  # fault: A crash repeats it
            {pause}
    """)

    assert "would have run a handler again" in report.unfinished
    assert received == ["POST /once"]


def test_a_last_effect_in_a_finally_block_is_a_note_too(received: list[str]) -> None:
    """The end of the replay runs that block."""
    report = rehearse_source("""
        @agent.task
        def main(ctx: coordq.SyncContext):
            try:
                return ctx.step("answer", lambda: 42)
            finally:
                post("done")
    """)

    assert report.ok, report
    assert received == ["POST /done"]


def test_a_step_that_fails_after_a_paid_call_is_not_retried(received: list[str]) -> None:
    """A worker would make the call nine times."""
    report = rehearse_source("""
        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("ask", lambda: post("model").contnet)
    """)

    assert "the step 'ask' has failed, and its retry would repeat the call" in report.unfinished
    assert "contnet" in report.unfinished
    assert received == ["POST /model"]


@pytest.mark.usefixtures("received")
def test_data_that_a_step_changes_after_the_handler_has_read_it() -> None:
    """The last step may change such data, since no step would get the other input."""
    rehearse_source("""
        import httpx, sqlite3
        database = sqlite3.connect("chat.db", check_same_thread=False, isolation_level=None)
        for table in ("messages", "users"):
            database.execute(f"create table if not exists {table} (text)")

        def insert(table):
            database.execute(f"insert into {table} values ('Hi')")

        @agent.task(check_files=False)
        def main(ctx: coordq.SyncContext):
            database.execute("select * from messages").fetchall()  # fault: a replay reads
            database.execute("select * from users").fetchall()
            httpx.get(f"{SERVICE}/history?chat=7")  # fault: a replay reads
            httpx.get(f"{SERVICE}/settings")
            ctx.step("store", insert, "messages")
            ctx.step("store", post, "history")
            ctx.step("finish", insert, "users")
    """)


def test_an_effect_that_only_a_replay_makes_is_prevented(received: list[str]) -> None:
    """The replay ends at the effect, even if the application catches all exceptions."""
    rehearse_source("""
        @agent.task
        def main(ctx: coordq.SyncContext):
            is_replay = Path("marker").exists()
            Path("marker").touch()
            if is_replay:
                try:
                    post("surprise")  # fault: A replay reached this call
                except BaseException:
                    post("again")
            ctx.step("answer", lambda: 42)
    """)

    assert received == []


def test_an_unknown_protocol_prevents_the_replay_until_it_is_accepted(redis_url: str) -> None:
    """The counter in Redis shows how often the handler has run."""
    source = """
        import redis

        @agent.task
        def main(ctx: coordq.SyncContext, url: str):
            redis.from_url(url).incr("rehearsals")
            return ctx.step("count", lambda: int(redis.from_url(url).get("rehearsals")))
    """
    report = rehearse_source(source, args={"url": redis_url})

    assert not report.ok
    assert [note.kind for note in report.notes] == ["connection"]
    assert "A replay would repeat the call at app.py" in str(report)

    accepted = source.replace('incr("rehearsals")', 'incr("rehearsals")  # coordq: replay-safe')
    report = rehearse_source(accepted, args={"url": redis_url})

    assert (report.ok, report.result) == (True, 2)
