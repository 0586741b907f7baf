"""Yearly availability of a topology, from a Markov model (docs/availability.md)."""
