"""Reads the tables that users supply, as CSV files or workbooks (docs/input.md)."""
