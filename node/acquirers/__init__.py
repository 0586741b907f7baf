"""Acquirer links: online authorisation and store-and-forward (docs/acquirers.md)."""
