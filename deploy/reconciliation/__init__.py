"""Compares an acquirer's daily file with the ledger. `comparison` is the entry point."""
