"""The work of the team: releases of a tiny shop, each of which needs a new column."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path


class Shop:
    """A database and a checkout query in a folder. Each step returns what it did."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._execute("CREATE TABLE orders (id INTEGER PRIMARY KEY)")

    def build(self, feature: str) -> str:
        """Write the code of the release."""
        query = f"SELECT id, {feature} FROM orders"  # noqa: S608 - a constant of this example
        (self._folder / "checkout.sql").write_text(query)
        return f"built a checkout that reads orders.{feature}"

    def migrate(self, feature: str) -> str:
        """Change the database for the release."""
        self._execute(f"ALTER TABLE orders ADD COLUMN {feature} TEXT")
        return f"added the column orders.{feature}"

    def deploy(self, feature: str) -> str:
        """Run the code of the release. Raises sqlite3.Error if the database does not fit it."""
        self._execute((self._folder / "checkout.sql").read_text())
        return f"the checkout with {feature} is live"

    def announce(self, feature: str) -> str:
        """Write the release notes."""
        (self._folder / "news.txt").write_text(f"New in the checkout: {feature}.")
        return f"published the notes on {feature}"

    def _execute(self, statement: str) -> None:
        with closing(sqlite3.connect(self._folder / "shop.db")) as database:
            database.execute(statement)
