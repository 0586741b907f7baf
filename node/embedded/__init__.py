"""The embedded engine: a replicated log and ledger on each node's own disk."""
