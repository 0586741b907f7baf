"""Reads an acquirer's daily file, and compares it with the ledger. Start with `comparison`."""
