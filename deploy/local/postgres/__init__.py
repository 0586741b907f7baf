"""Runs PostgreSQL and Patroni on this machine."""
