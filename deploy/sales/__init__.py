"""The merchants' read-only sales site (docs/sales-site.md)."""
