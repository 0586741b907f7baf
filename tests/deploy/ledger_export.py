"""Exports a cluster's whole ledger, which no command needs."""

from deploy.operations.ledger_export import open_current_ledger


def export_current_ledger(endpoints):
    """Yield the export's lines. Its last checks follow the last line."""
    with open_current_ledger(endpoints) as export:
        yield from export(None)
