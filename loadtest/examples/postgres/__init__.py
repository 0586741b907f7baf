"""PostgreSQL under Patroni, with asynchronous and synchronous replication."""
