"""Installs a cluster on the hosts of its topology, and controls it over SSH (docs/install.md)."""
