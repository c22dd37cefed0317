"""A rehearsal reports the lines that read what a skipped step has changed, but not caches."""

from __future__ import annotations

import pytest

from coordq.testing import Rehearsal
from tests.testing.rehearsal.applications import rehearse_source

pytestmark = pytest.mark.long


def state_findings(report: Rehearsal) -> list[str]:
    """The messages about lost state."""
    return [one.message for one in (*report.faults, *report.notes) if one.kind == "state"]


def test_each_kind_of_lost_state() -> None:
    """The readers are later steps, which no replay of a finished task would run."""
    rehearse_source("""
        project = None
        notes = []
        settings = {"user": {}}

        class Database:
            shells = {}

            def __init__(self):
                self.last_query = None

            def execute(self):
                self.last_query = "select 1"
                Database.shells["a"] = 1

            def export(self):
                query = self.last_query  # fault: which the step 'execute' changed at app.py:
                return query, len(self.shells)  # fault: self.shells

        def change():
            global project
            project = "site"
            notes.append("a")
            settings["user"]["name"] = "Ada"

        def read():
            name = project  # fault: reads project, which the step 'change' changed
            count = len(notes)  # fault: reads notes
            count += len(notes)
            return name, count, json.dumps(settings)  # fault: reads settings

        @agent.task
        def main(ctx: coordq.SyncContext):
            total = 0
            history = []

            def add():
                nonlocal total
                total += 1

            def report():
                return total  # fault: reads total

            database = Database()
            ctx.step("execute", database.execute)
            ctx.step("export", database.export)
            ctx.step("change", change)
            ctx.step("read", read)
            ctx.step("add", add)
            ctx.step("report", report)
            ctx.step("extend", lambda items: items.append(1), history)
            ctx.step("count", len, history)  # fault: reads history
    """)


def test_variables_of_an_interpreter() -> None:
    """Each kind of call has its own line here, so that the wrong one stands out."""
    rehearse_source("""
        variables = {"given": 1}

        def run_alone(code):
            exec(code, variables)

        def run_later(code):
            exec(code, variables)  # fault: uses the variable rows of an earlier step

        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("load", run_alone, "import json; rows = [given]; len(rows)")
            ctx.step("load again", run_alone, "import json; rows = json.loads('[2]')")
            ctx.step("sum", run_later, "sum(rows)")
    """)


def test_state_that_is_read_after_a_wait() -> None:
    """The second run has a new object, which lacks the change already."""
    rehearse_source("""
        class Session:
            user = None

            def log_in(self):
                self.user = "Ada"

            def greet(self):
                return f"Hello, {self.user}"  # fault: reads self.user

        @agent.task
        def main(ctx: coordq.SyncContext):
            session = Session()
            visitor = session.user
            ctx.step("log in", session.log_in)
            ctx.sleep(60)
            return ctx.step("greet", session.greet)
    """)


def test_caches_lazy_clients_and_counters_are_not_reported() -> None:
    """A new process fills each of them again, or nothing depends on them."""
    report = rehearse_source("""
        import functools
        from dataclasses import dataclass, field

        client = None
        prices = {}
        pages = {}
        calls = 0
        accepted = None

        def get_client():
            global client
            if client is None:
                client = object()
            return client

        def price(item):
            if item not in prices:
                prices[item] = len(item)
            return prices[item]

        def page(url):
            found = pages.get(url)
            if not found:
                found = pages[url] = url.upper()
            return found

        @functools.cache
        def model():
            return {"name": "small"}

        @dataclass
        class Basket:
            items: list = field(default_factory=list)

        class Service:
            _session = None
            busy = False

            @property
            def session(self):
                if self._session is None:
                    self._session = object()
                return self._session

            def work(self):
                global calls, accepted
                self.busy = True
                calls += 1
                logging.info("call %s", calls)
                accepted = calls  # coordq: replay-safe
                basket = Basket()
                basket.items.append(price("cup"))
                rows = []
                rows.append(page("a"))
                self.busy = False
                return bool(get_client() and self.session), model()["name"], basket.items, rows

        @agent.task
        def main(ctx: coordq.SyncContext):
            service = Service()
            service.first = ctx.step("first", service.work)
            second = ctx.step("second", service.work)
            return len(service.first), len(second), service.busy, price("cup")
    """)

    assert report.ok
    assert state_findings(report) == []


@pytest.mark.parametrize("platform", ["pass", "del os.waitid"])
def test_a_step_that_leaves_a_process_running(platform: str) -> None:
    """A later step might need that server, which a crash takes away."""
    rehearse_source(f"""
        {platform}
        servers = []

        def serve():
            subprocess.run(["true"])
            servers.append(subprocess.Popen(["sleep", "600"]))  # fault: leaves a process running

        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("serve", serve)
    """)


def test_a_step_that_changes_the_working_directory() -> None:
    rehearse_source("""
        @agent.task
        def main(ctx: coordq.SyncContext):
            ctx.step("enter", lambda: os.chdir("/"))  # fault: changes the working directory
    """)
