"""Aliases for the Python names of earlier releases.

docs/upgrading/ lists them, and tests/compatibility checks them against those releases.
"""
