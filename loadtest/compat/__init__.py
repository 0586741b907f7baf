"""Aliases for the Python names of earlier releases.

docs/upgrading.md lists them, and tests/compatibility checks them against those releases.
"""
