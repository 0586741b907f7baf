"""Tries a user's own system before a run, and lists its charges afterwards."""
