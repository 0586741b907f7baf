"""Answers why a drill passed or failed: evidence, measurements, checks, ruling and table."""
