"""The PostgreSQL engine (docs/postgres.md). Most of its modules need the `postgres` extra."""
