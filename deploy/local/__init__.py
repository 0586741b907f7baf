"""Runs a cluster on this machine: as processes, in network namespaces or in containers."""
