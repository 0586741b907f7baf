"""The test acquirer: a stand-in for a card company, with its own books (docs/acquirers.md)."""
