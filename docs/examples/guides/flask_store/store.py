from flask import Flask, g, request
from sqlalchemy import create_engine

from store_tasks import add_order, app_context


def create_app() -> Flask:
    app = Flask(__name__)
    app.config.from_prefixed_env()
    app.extensions["engine"] = create_engine(app.config["DATABASE_URL"], pool_pre_ping=True)
    app_context.init_app(app)

    @app.teardown_appcontext
    def close_session(error: BaseException | None) -> None:
        if session := g.pop("session", None):
            session.close()

    @app.post("/orders")
    def place_order() -> tuple[dict[str, str], int]:
        return {"task": add_order.delay(request.form["email"]).id}, 202

    return app
