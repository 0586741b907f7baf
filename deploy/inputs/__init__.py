"""Parsing of user input, shared by files and command-line options (docs/input.md)."""
