"""Drills on a cluster that is already running (docs/drills-on-hosts.md)."""
