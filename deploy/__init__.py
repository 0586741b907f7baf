"""Cluster configuration, startup and operation, and the back office: sales and reconciliation.

docs/architecture.md has the code map.
"""
