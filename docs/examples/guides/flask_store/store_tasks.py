from collections.abc import Awaitable, Callable

from flask import Flask, current_app, g
from sqlalchemy import text
from sqlalchemy.orm import Session

from coordq import Agent, Context, Middleware


class AppContext(Middleware):
    def init_app(self, app: Flask) -> None:
        self.app = app

    def before_worker_boot(self) -> None:
        from store import create_app  # here, because the application imports this module

        if not hasattr(self, "app"):  # a test has already created its own
            create_app()

    async def wrap_run(self, ctx: Context, call_next: Callable[[], Awaitable[object]]) -> object:
        with self.app.app_context():
            return await call_next()


app_context = AppContext()
agent = Agent("store", middleware=[app_context])


def get_session() -> Session:
    if "session" not in g:
        g.session = Session(current_app.extensions["engine"])
    session: Session = g.session
    return session


@agent.task
def add_order(email: str) -> int:
    session = get_session()
    session.execute(text("insert into orders values (:email)"), {"email": email})
    session.commit()
    return int(session.scalar(text("select count(*) from orders")))
