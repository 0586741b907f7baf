"""Generates a run's faults from its seed, and injects and reverts them."""
