"""Reads drill files, and adapts a drill to its topology."""
