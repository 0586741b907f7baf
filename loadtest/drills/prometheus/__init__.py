"""Asks a Prometheus server about alerts and abort conditions."""
