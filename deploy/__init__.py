"""Cluster configuration, startup and operation. docs/architecture.md has the code map."""
