"""Adds, removes and moves the processes of a running cluster (docs/operations/reconfigure.md)."""
