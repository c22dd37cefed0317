"""SQLite and Postgres, as the cold tier and as a search index."""
