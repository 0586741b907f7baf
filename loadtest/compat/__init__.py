"""Adapters for the files, options, JSON keys and Python names of the first release (2f9998f).

docs/upgrading.md lists them, and tests/compatibility checks them against that release's files.
"""
