"""Parsing of user input: options, files, tables and column mappings (docs/input.md)."""
