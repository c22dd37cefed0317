"""Full-text and vector search in SQLite and Postgres."""
