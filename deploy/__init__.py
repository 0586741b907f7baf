"""Cluster configuration, startup and operation, and the back office: sales and reconciliation.

docs/code-map.md has the code map.
"""
