"""Drills on a user's own system, which Kessai never starts or stops."""
