"""The PostgreSQL engine (docs/postgres.md). Most of its modules need the `postgres` extra.

Inquiries also commit, so that a deposed primary cannot answer them. An idle node commits once a
second, which keeps its health checks current.
"""
