"""A live service moves to a new PostgreSQL database by logical replication, and back."""
