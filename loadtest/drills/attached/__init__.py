"""Drills on a cluster that is already running (docs/operations/drills-on-hosts.md)."""
